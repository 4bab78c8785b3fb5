"""What the tests of models in rooms share: a command on one node, and a prompt."""

from __future__ import annotations

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
import pytest

from tests.inference.llama.exactness import texts_of
from tests.rooms import meshd

FLAGS = ["--threads", "1", "--capacity-mb", "400", "--offline"]


def on(node, *words):
    done = meshd(*words, "--state-dir", str(node.home))
    assert done.returncode == 0, done.stderr
    return done


# As in the real models, indexers leave tokens out, and Kimi K3 reads several earlier boundaries again.
CHANGED = {"context_length": 4096, "attention.indexer.top_k": 16, "attn_res.block_size": 2}
IDS = texts_of(70)[0].tolist()
