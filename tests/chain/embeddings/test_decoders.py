"""GGUF files of decoders that embed or rerank, as Qwen3's do. The reference is the logits of the same weights as a chat model."""

from unittest import mock

import gguf
import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.models.gguf.reader import open_gguf  # after the check for the extra
from tests.chain.embeddings.computing import computed, inputs_of, pulled
from tests.models.tiny_gguf import TOKENS, tiny_gguf, whole_logits

pytestmark = pytest.mark.gguf

END, YES, NO = 2, 40, 41


@pytest.fixture(scope="module")
def chat(tmp_path_factory):
    return tiny_gguf(tmp_path_factory.mktemp("chat") / "chat.gguf", "qwen3", layers=2, kind="F16")


def table_of(chat):
    return next(tensor for tensor in open_gguf(chat).tensors if tensor.name == "token_embd.weight").values()


def variant(tmp_path, change):
    write_header = gguf.GGUFWriter.write_header_to_file
    with mock.patch.object(gguf.GGUFWriter, "write_header_to_file", lambda w: (change(w), write_header(w))):
        return pulled(tiny_gguf(tmp_path / "tiny.gguf", "qwen3", layers=2, kind="F16"), tmp_path)


def ids_of(model, text, query=None, limit=None):
    return np.frombuffer(inputs_of(model, [text], query, limit)[0].ids, "<i4").tolist()


def test_a_vector_is_the_last_row_after_the_end_token(chat, tmp_path):
    model = variant(tmp_path, lambda w: (w.add_pooling_type(gguf.PoolingType.LAST), w.add_add_eos_token(True)))
    ids = ids_of(model, "the river")
    ours, theirs = table_of(chat) @ computed(model, ["the river"])[0], whole_logits(chat, ids, prompt=len(ids))[-1]
    assert ids[-1] == ids_of(model, "the river" * 9, limit=8)[7] == END
    assert ours @ theirs / np.linalg.norm(ours) / np.linalg.norm(theirs) > 0.9999


def test_a_score_is_the_chance_of_yes_after_the_template(chat, tmp_path):
    def as_reranker(writer):
        writer.add_pooling_type(gguf.PoolingType.RANK)
        writer.add_string("tokenizer.chat_template.rerank", f"Q {{query}} D {{document}}{TOKENS[END]}")
        writer.add_tensor("cls.output.weight", table_of(chat)[[YES, NO]] / 16)

    model, document = variant(tmp_path, as_reranker), f"the {{query}} {TOKENS[END]}"
    ids = ids_of(model, document, "this")
    yes, no = whole_logits(chat, ids, prompt=len(ids))[-1][[YES, NO]] / 16
    assert computed(model, [document], "this")[0, 0] == pytest.approx(1 / (1 + np.exp(no - yes)), abs=0.005)
    assert [at for at, token in enumerate(ids) if token == END] == [len(ids) - 1]  # a document's text stays text
    assert ids_of(model, document * 9, "this", limit=20)[19:] == [END]
