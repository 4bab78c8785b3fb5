"""Every dependency has both bounds, and constraints.txt lies within them."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from meshd.fleet.packages.wheels import package_of, pins
from meshd.install import bootstrap

ROOT = Path(__file__).resolve().parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
EXTRAS = PROJECT["optional-dependencies"].values()
REQUIRED = [Requirement(line) for lines in (PROJECT["dependencies"], *EXTRAS) for line in lines]
CONSTRAINTS = (ROOT / "constraints.txt").read_text(encoding="utf-8")
PYTHONS = [f"3.{minor}" for minor in bootstrap._PYTHON_MINOR_VERSIONS]


@pytest.mark.parametrize("required", REQUIRED, ids=str)
def test_a_new_major_version_is_tried_before_users_get_it(required: Requirement) -> None:
    exact = required.name == "llama-cpp-python"  # meshd relies on its insides
    assert {bound.operator for bound in required.specifier} == ({"=="} if exact else {">=", "<"})
    assert all(pins(python)[package_of(required.name)] in required.specifier for python in PYTHONS)


@pytest.mark.parametrize("python", PYTHONS)
def test_pip_and_mass_equip_choose_the_same_pin_for_every_package(python: str) -> None:
    listed = [Requirement(line) for line in CONSTRAINTS.splitlines() if not line.startswith("#")]
    chosen = [each for each in listed if not each.marker or each.marker.evaluate({"python_version": python})]
    assert {each.name for each in chosen} == {each.name for each in listed}
    assert list(pins(python).items()) == [(package_of(each.name), str(each.specifier)[2:]) for each in chosen]


@pytest.mark.parametrize(("package", "lacks_wheel"), [("numpy", "2.4.6"), ("torch", "2.14.1")])
def test_python_3_15_gets_later_pins(package: str, lacks_wheel: str) -> None:
    assert Version(pins("3.15.0")[package]) > Version(lacks_wheel)


def test_a_node_without_a_package_index_can_upgrade() -> None:
    """A node runs pip for every core requirement that is new to it, so further libraries belong in an extra."""
    released = (
        "trio h11 msgspec cryptography zeroconf jeepney ifaddr psutil xxhash prometheus-client platformdirs jinja2 "
        "tokenizers llguidance pillow huggingface-hub socksio gguf pypdfium2 segno typer rich httpx anyio"
    )
    assert {Requirement(line).name for line in PROJECT["dependencies"]} <= set(released.split())
