"""``meshd pull`` tries one question before it takes the weights, and stores a model under a name and with a template."""

from __future__ import annotations

import pytest

from meshd.cli.pulling import pull as pull_command
from meshd.errors import ModelRefused, UsageError
from meshd.inference.text.worker.tokenizer import TextModel
from meshd.models.download.pull import PullOptions, pull
from meshd.models.download.variant import Variant
from meshd.models.formats.digest import damaged_tensors, verify_small_files
from meshd.models.storage.store import ModelStore
from tests.models.gguf.changed_files import QUESTION, changed_gguf

OWN = "Q: {{ messages[0].content }}\nA:"


@pytest.fixture(autouse=True)
def without_qspec(monkeypatch):
    monkeypatch.setattr(pull_command, "can_record", lambda _dtype: False)


def prompt_of(stored):
    text = TextModel(stored.path)
    return text.decode(text.chat(QUESTION))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("template", "words"),
    [(None, "ChatML is used"), ("{% for m in messages %}", "damaged"), ("llama3", "does not show the user's message")],
)
def test_a_pull_warns_of_a_template_that_cannot_chat(tmp_path, capsys, template, words):
    pull_command.fetch(str(changed_gguf(tmp_path / "m.gguf", chat_template=template)), ModelStore.under(tmp_path))
    told = capsys.readouterr().err
    assert words in told
    assert "--chat-template FILE" in told


def test_a_template_of_ones_own_cures_it(tmp_path, capsys):
    source = changed_gguf(tmp_path / "m.gguf", chat_template="{% if")
    (tmp_path / "own.jinja").write_bytes(OWN.replace("\n", "\r\n").encode("utf-8-sig"))
    pull_command.pull(str(source), stored_as="mine", chat_template=tmp_path / "own.jinja", state=tmp_path)
    store = ModelStore.under(tmp_path)
    assert store.names() == ["mine"]
    assert prompt_of(store.get("mine")) == "Q: the\nA:"
    assert "refused" not in capsys.readouterr().err


def test_a_template_of_ones_own_that_fails_stores_nothing(tmp_path):
    store = ModelStore.under(tmp_path)
    with pytest.raises(ModelRefused, match=r"--chat-template: .*damaged"):
        pull_command.fetch(str(changed_gguf(tmp_path / "m.gguf")), store, variant=Variant(template="{% if"))
    assert store.names() == []


def test_a_variant_of_a_stored_model_shares_its_weights(tmp_path):
    source, store = str(changed_gguf(tmp_path / "m.gguf")), ModelStore.under(tmp_path)
    first = pull(source, store, PullOptions(reuse=True), quantised=True)
    own = pull(source, store, PullOptions(variant=Variant("own", OWN), reuse=True), quantised=True)
    assert own.spec.digest != first.spec.digest
    assert (prompt_of(own), prompt_of(first)) == ("Q: the\nA:", "user\nthe\nassistant\n")
    assert all((own.path / each.file).samefile(first.path / each.file) for each in own.manifest.tensors.values())
    assert damaged_tensors(own.path, verify_small_files(own.path), own.open().tensors_of(own.spec.whole)) == []
    assert pull(source, store, PullOptions(variant=Variant("same")), quantised=True).spec.digest == first.spec.digest
    assert sorted(store.names()) == ["m", "own", "same"]


@pytest.mark.parametrize(
    ("name", "file"), [("a b", None), ("a@int8", None), ("", None), (None, "none"), (None, "empty")]
)
def test_wrong_options_are_refused_at_once(tmp_path, name, file):
    (tmp_path / "empty").write_text("\n")
    with pytest.raises(UsageError, match=r"--name|--chat-template"):
        Variant.of(name, file and tmp_path / file)
