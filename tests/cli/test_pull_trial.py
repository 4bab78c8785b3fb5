"""The question that a pull tries with a model's tokenizer and template."""

import pytest

from meshd.cli.pulling import pull
from meshd.errors import ModelRefused
from meshd.inference.text.text import TemplateFacts
from meshd.models.download import assemble
from meshd.models.download.variant import Variant
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import write_model
from tests.models.tiny_gguf import tiny_gguf


@pytest.fixture
def warnings(monkeypatch):
    said = []
    monkeypatch.setattr(pull, "warn", said.append)
    monkeypatch.setattr(pull, "can_record", lambda _: False)
    return said


@pytest.mark.slow
def test_an_unreadable_tokenizer_gets_one_warning(warnings, tmp_path):
    folder = write_model(tmp_path / "mine")
    (folder / "tokenizer.json").write_text("{}")
    pull.fetch(str(folder), ModelStore.under(tmp_path / "state"))
    (warning,) = [text for text in warnings if "tokenizer.json" in text]
    assert "token ids only" in warning


def test_a_tokenizer_that_passed_the_trial_is_not_loaded_again(warnings, tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.inference.text.trial.try_chat", lambda _: TemplateFacts(warning="tried"))
    monkeypatch.setattr(assemble, "tokenizer_fault", lambda _: pytest.fail("loaded again"))
    pull.fetch(str(write_model(tmp_path / "mine")), ModelStore.under(tmp_path / "state"))
    assert "tried" in warnings


@pytest.mark.slow
def test_a_refused_template_leaves_no_weights(tmp_path):
    template = tmp_path / "broken.jinja"
    template.write_text("{{ messages }}{% if %}")
    store = ModelStore.under(tmp_path / "state")
    with pytest.raises(ModelRefused, match="--chat-template"):
        pull.fetch(str(tiny_gguf(tmp_path / "tiny.gguf", layers=2)), store, variant=Variant.of(None, template, None))
    assert not list(store.root.rglob("*.safetensors"))


@pytest.mark.gguf
@pytest.mark.parametrize(("is_large", "for_answer"), [(True, True), (True, False), (False, True)])
def test_only_a_long_trial_run_before_an_answer_is_left_to_the_node(
    tmp_path, monkeypatch, capsys, is_large, for_answer
):
    recorded = []
    monkeypatch.setattr("meshd.inference.text.trial.try_chat", lambda _: TemplateFacts())
    monkeypatch.setattr(pull, "record", lambda folder, **_: recorded.append(folder))
    if is_large:
        monkeypatch.setattr("meshd.models.formats.qspec._SLOW_BYTES", 1)
    pull.fetch(str(tiny_gguf(tmp_path / "tiny.gguf", layers=2)), ModelStore.under(tmp_path), for_answer=for_answer)
    assert len(recorded) == capsys.readouterr().err.count("trial run") == (0 if is_large and for_answer else 1)
