"""Chats through real workers: every bit of an answer is the same, whatever was cached."""

from dataclasses import replace

import pytest
import trio

from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import LayerRange
from tests.chain.worker_chat import chat
from tests.chain.worker_room import OPTIONS, worker_room


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize("kernels", ["library", "auto"])
def test_warm_equals_cold_on_llama_cpp(tmp_path, kernels):
    pytest.importorskip("llama_cpp")
    from tests.models.tiny_gguf import stored, tiny_gguf

    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")

    async def main():
        ranges = (LayerRange(0, 2), LayerRange(2, 6))
        async with worker_room(folder, read_manifest(folder).spec, ranges, replace(OPTIONS, kernels=kernels)) as room:
            by_turns, in_blocks = await chat(room)
        if kernels == "library":
            assert by_turns != in_blocks, "else this model does not show which kernels were used"
        else:
            assert by_turns == in_blocks

    trio.run(main)
