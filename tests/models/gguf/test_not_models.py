"""Files that look like a GGUF model and are not one are refused with what they are, and with a remedy that works."""

import os
import re
import subprocess

import pytest

from meshd.errors import MeshdError, ModelRefused
from meshd.models.download.pull import pull
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part, write_gguf
from meshd.models.storage.store import ModelStore
from tests.models.download.hub_server import Hub
from tests.models.tiny_gguf import tiny_gguf

FILE = "m.Q8_0.gguf"
TWO_PARTS = (".part1of2", ".part2of2")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "my models").mkdir()
    return tmp_path / "my models"


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


def write_chunks(folder, suffixes):
    """Write a file in chunks, and return the whole."""
    for suffix in suffixes:
        (folder / f"{FILE}{suffix}").write_text(suffix)
    return "".join(suffixes)


@pytest.mark.skipif(os.name != "posix", reason="it runs cat")
@pytest.mark.parametrize("given", ["chunk", "folder", "link", "joined name"])
@pytest.mark.parametrize(
    "suffixes",
    [
        TWO_PARTS,
        [f".part{n}of11" for n in range(1, 12)],
        ("-split-a", "-split-b"),
        (".001", ".002"),
        (".part-aa", ".part-ab"),
        (".aa", ".ab"),
    ],
)
def test_the_error_names_a_command_that_joins_the_chunks(folder, store, suffixes, given):
    whole = write_chunks(folder, suffixes)
    chunk = folder / f"{FILE}{suffixes[-1]}"
    link = folder.with_name("link.gguf")
    link.symlink_to(chunk)
    with pytest.raises(MeshdError, match="`cat ") as caught:
        pull(str({"chunk": chunk, "folder": folder, "link": link, "joined name": folder / FILE}[given]), store)
    subprocess.run(re.search("`(cat .*?)`", caught.value.message)[1], shell=True, check=True, cwd=folder.parent)
    assert (folder / FILE).read_text() == whole


def test_a_missing_chunk_is_reported_and_no_file_is_overwritten(folder, store):
    write_chunks(folder, (".part1of3", ".part3of3"))
    with pytest.raises(MeshdError, match="part 2 is missing"):
        pull(str(folder / f"{FILE}.part1of3"), store)
    (folder / FILE).touch()
    with pytest.raises(MeshdError, match="exists already"):
        pull(str(folder / f"{FILE}.part1of3"), store)


@pytest.mark.parametrize(
    "given", ["org/name", "org/name:Q8_0", f"https://huggingface.co/org/name/blob/main/{FILE}.part1of2"]
)
def test_chunks_on_the_hub_are_named_too(folder, store, given):
    write_chunks(folder, TWO_PARTS)
    if given != "org/name":
        tiny_gguf(folder / "m.Q4_0.gguf", layers=1)
    with Hub(folder).running() as hub, pytest.raises(ModelRefused, match=r"download them.*part1of2.*part2of2"):
        pull(given, store, quantised=True, endpoint=hub.endpoint)


@pytest.mark.parametrize(("from_hub", "quantised"), [(False, True), (False, False), (True, True)])
@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"architecture": "llama", "type": "adapter"}, "LoRA adapter.*llama-export-lora"),
        ({"architecture": "clip"}, "projector.*--mmproj"),
        ({"architecture": "controlvector"}, "control vector"),
        ({"type": "imatrix"}, "importance matrix"),
    ],
)
def test_a_gguf_that_is_not_a_model_is_named_as_what_it_is(folder, store, *, keys, expected, from_hub, quantised):
    metadata = {f"general.{key}": ("STRING", value) for key, value in keys.items()}
    write_gguf(
        folder / FILE, metadata, [Part("blk.0.attn_q.weight.lora_a", TYPES["F16"], (1, 32), None)], lambda _: None
    )
    with Hub(folder).running() as hub, pytest.raises(ModelRefused, match=expected):
        pull("org/name" if from_hub else str(folder / FILE), store, quantised=quantised, endpoint=hub.endpoint)
