"""Every dependency has both bounds, and constraints.txt lies within them."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = PROJECT["optional-dependencies"].values()
REQUIRED = [Requirement(line) for lines in (PROJECT["dependencies"], *EXTRAS) for line in lines]
PINNED = {
    canonicalize_name(name): pin
    for name, _, pin in (line.partition("==") for line in (ROOT / "constraints.txt").read_text().splitlines())
    if pin
}


@pytest.mark.parametrize("required", REQUIRED, ids=str)
def test_a_new_major_version_is_tried_before_users_get_it(required: Requirement) -> None:
    exact = required.name == "llama-cpp-python"  # meshd relies on its insides
    assert {bound.operator for bound in required.specifier} == ({"=="} if exact else {">=", "<"})
    assert PINNED[canonicalize_name(required.name)] in required.specifier


def test_a_node_without_a_package_index_can_upgrade() -> None:
    """A node runs pip for every core requirement that is new to it, so further libraries belong in an extra."""
    released = (
        "trio h11 msgspec cryptography zeroconf jeepney ifaddr psutil xxhash prometheus-client platformdirs jinja2 "
        "tokenizers llguidance pillow huggingface-hub socksio gguf pypdfium2 segno typer rich httpx anyio"
    )
    assert {Requirement(line).name for line in PROJECT["dependencies"]} <= set(released.split())
