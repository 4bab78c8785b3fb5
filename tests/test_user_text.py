"""Files as people and Windows save them: each kind reads as its clean form, or says what is wrong."""

from __future__ import annotations

import codecs
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd import user_text
from meshd.api.http.guards import Right
from meshd.config import load
from meshd.errors import MeshdError
from meshd.fleet.device import places
from meshd.fleet.device.facts import key_hash
from meshd.fleet.hosts import Device
from meshd.fleet.lists.files import read_file
from meshd.links.identity import mesh_key
from meshd.links.identity.block_list import BlockList
from meshd.links.identity.mesh_key import MeshKey
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
from meshd.node.key_file import KeyFileWatch
from tests.models.checkpoints import write_model

SAVED: dict[str, Callable[[str], bytes]] = {
    "UTF-8 with a byte-order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: codecs.BOM_UTF16_LE + text.encode("utf-16-le"),
    "UTF-16, big end first": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "UTF-16 without its mark": lambda text: text.encode("utf-16-le"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CRLF with a byte-order mark": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "no end of the last line": lambda text: text.rstrip("\n").encode(),
}
KEYS = (MeshKey(bytes(32)), MeshKey(b"\1" * 32))
BARRED = "0123456789abcdef" * 2


def settings(path: Path) -> Any:
    config = load(["--config", str(path)], {"MESHD_STATE_DIR": str(path.parent)})
    return config.name, config.capacity_mb, config.mdns


def api_keys(path: Path) -> Any:
    keys = KeyFileWatch(path, None).keys
    return [(key.right, key.digest) for key in keys]


# What a person writes, how the product reads it, and what comes of it.
FILES: dict[str, tuple[str, Callable[[Path], Any], Any]] = {
    "meshd.toml": ('name = "pi"\n# a Küche\ncapacity_mb = 900\nmdns = false\n', settings, ("pi", 900, False)),
    "hosts": ("pi@one\n\n# the shelf\npi@two:2222\n", read_file, [Device("one", "pi"), Device("two", "pi", 2222)]),
    "hosts.csv": ("host,user\none,pi\ntwo,\n", read_file, [Device("one", "pi"), Device("two")]),
    "fleet.toml": ('[[device]]\nhost = "pi@one"\n\n[[device]]\nhost = "two"\n', read_file, [Device("one", "pi"), Device("two")]),
    "mesh.key": (f"# ours\n{KEYS[0].line()}\n{KEYS[1].line()}\n", lambda path: mesh_key.load(path).keys, KEYS),
    "blocked": (f"{BARRED}\n{BARRED[::-1]} # lost\n", lambda path: BlockList(path).read(), {BARRED, BARRED[::-1]}),
    "keys": (
        "# ours\nadmin 0123456789abcdef0\n",
        lambda path: [right for right, _ in api_keys(path)],
        [Right.ADMIN],
    ),
}  # fmt: skip


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("name", FILES)
def test_a_file_means_the_same_however_it_was_saved(name: str, saved: str, tmp_path: Path) -> None:
    text, read, meant = FILES[name]
    path = tmp_path / name
    path.touch(0o600)
    for data in (text.encode(), SAVED[saved](text)):
        path.write_bytes(data)
        assert read(path) == meant


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(
    ("data", "cause"), [("# Küche\n".encode("cp1252"), "line 1 is not UTF-8 text"), (b"\x7fELF\2\1\0\0", "binary data")]
)
def test_what_is_no_text_is_refused_with_the_file_and_the_cause(
    name: str, data: bytes, cause: str, tmp_path: Path
) -> None:
    path = tmp_path / name
    path.touch(0o600)
    path.write_bytes(data)
    with pytest.raises(MeshdError, match=cause) as caught:
        FILES[name][1](path)
    assert str(path) in caught.value.message
    assert "\n" not in caught.value.message


@pytest.mark.parametrize("saved", SAVED)
def test_a_device_reads_its_own_files_as_its_daemon_does(saved: str, tmp_path: Path) -> None:
    text = f"# ours\n{KEYS[0].line()}\n"
    (tmp_path / "mesh.key").write_bytes(SAVED[saved](text))
    assert key_hash(places.read_edited(tmp_path / "mesh.key")) == key_hash(text)
    (tmp_path / "mesh.key").write_bytes(b"\xfe\xff\xd8")
    assert key_hash(places.read_edited(tmp_path / "mesh.key")) not in ("", key_hash(text))


@pytest.mark.parametrize("saved", [name for name in SAVED if name.startswith("UTF")])
def test_a_models_json_is_stored_as_its_libraries_read_it(saved: str, tmp_path: Path) -> None:
    folder = write_model(tmp_path / "m", files=2)
    (folder / "tokenizer_config.json").write_text('{\n"bos_token": "<s>"\n}\n')
    clean = pull(str(folder), ModelStore(tmp_path / "clean"))
    for path in folder.glob("*.json"):
        path.write_bytes(SAVED[saved](path.read_text()))
    model = pull(str(folder), ModelStore(tmp_path / "store"))
    assert model.spec.digest == clean.spec.digest
    for path in model.path.glob("*.json"):
        json.loads(path.read_text(encoding="utf-8"))


@given(st.text(st.characters(codec="utf-8", exclude_characters="\0\r\ufeff"), min_size=1))
def test_text_that_is_saved_is_read_back(text: str) -> None:
    assert user_text.decode(text.encode()) == user_text.decode(text.encode("utf-8-sig")) == text


# --- TOML -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "found"),
    [
        ("model = smollm2-135m", {"model": "smollm2-135m"}),
        ("model = smollm2-135m   # the small one", {"model": "smollm2-135m"}),
        ("model = \u201csmollm2-135m\u201d", {"model": "smollm2-135m"}),
        ("model = \u2018smollm2-135m\u2019,", {"model": "smollm2-135m"}),
        ("model: smollm2-135m", {"model": "smollm2-135m"}),
        ("model\u00a0= 'x'", {"model": "x"}),
        ("layers = 0..15", {"layers": "0..15"}),
        ("join = 10.0.0.1:8091, 10.0.0.2", {"join": "10.0.0.1:8091, 10.0.0.2"}),
        ('join = [10.0.0.1:8091, "10.0.0.2"]', {"join": ["10.0.0.1:8091", "10.0.0.2"]}),
        ("capacity mb = 2 GB", {"capacity mb": "2 GB"}),
        ('name = "a = b"\nmodel = x', {"name": "a = b", "model": "x"}),
        ('join = [\n  "a",\n  "b",\n]\nmodel = x', {"join": ["a", "b"], "model": "x"}),
    ],
)
def test_toml_without_its_quotes(line: str, found: dict[str, Any]) -> None:
    assert user_text.parse_toml(line) == found


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ('a = 1\nmodel = "x', "line 2: 'model = \"x'"),
        ("a = 1\n\nmodel =", "line 3: 'model ='"),
        ("a = 1\na = 2", "line 2: 'a = 2': this is set twice"),
        ('a = 1\njoin = [\n"a"', r"line 2: 'join = \[': a quote or a bracket is not closed"),
        ("a = 1\nmodel = 'x\n", "line 2"),
        ("just words", "line 1: 'just words'"),
        ('text = """\nmodel = x\n""" x', "line 3"),
    ],
)
def test_toml_that_means_nothing_names_its_line(text: str, words: str) -> None:
    with pytest.raises(user_text.Unreadable, match=words):
        user_text.parse_toml(text)


# --- sizes ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "size"), [("900", 900), ("900MB", 900), ("900 mib", 900), ("2GB", 2048), ("1.5g", 1536), ("1T", 1 << 20)]
)
def test_sizes_with_a_unit(text: str, size: int) -> None:
    assert user_text.parse_mb(text) == size


@pytest.mark.parametrize("text", ["", "GB", "-5", "1,5GB", "900.5", "nan", "2 GB free", "900K"])
def test_what_is_no_size_is_named(text: str) -> None:
    with pytest.raises(ValueError, match="is not a size in MB"):
        user_text.parse_mb(text)


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("90s", 90), ("1.5 h", 5400), ("15M", 900), ("2d", 172800)])
def test_times_with_a_unit(text: str, seconds: float) -> None:
    assert user_text.parse_seconds(text) == seconds


@pytest.mark.parametrize("text", ["", "h", "soon", "1h30m"])
def test_what_is_no_time_is_named(text: str) -> None:
    with pytest.raises(ValueError, match="is not a time in seconds"):
        user_text.parse_seconds(text)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("+5m", 300),
        (".5h", 1800),
        ("1.s", 1),
        ("1s500000\u00b5s", 1.5),
        ("2us5ns", 2.005e-6),
        ("1e+16", float("inf")),
        ("-0s", 0),
    ],
)
def test_a_keep_alive_may_be_any_go_duration_or_json_number(text, seconds):
    assert user_text.parse_keep_alive(text) == pytest.approx(seconds)
