"""`meshd run` adds the engine that a download needs, before the download."""

from contextlib import ExitStack

import pytest

from meshd.cli.models import run_model
from meshd.errors import DoesNotFit, LocalError
from meshd.vocabulary import MB
from tests.cli.resources import resources


@pytest.mark.parametrize(
    ("has", "size_mb", "setting", "added", "error"),
    [
        ("llama", 100, "true", ["torch"], None),
        ("torch", 100, "true", [], None),
        ("llama", 100, "false", [], LocalError),
        ("torch", 9000, "true", [], DoesNotFit),
        ("llama", 9000, "true", [], LocalError),
    ],
)
def test_an_engine_is_added_for_a_checkpoint_that_fits(*, has, size_mb, setting, added, error, tmp_path, monkeypatch):
    installed = []
    monkeypatch.setenv("MESHD_INSTALL_ENGINE", setting)
    monkeypatch.setattr("meshd.install.engines.why_not_by_itself", lambda: "")
    monkeypatch.setattr(run_model, "reach", lambda *_: None)
    monkeypatch.setattr(run_model, "add_engine", lambda choice, _settings: installed.append(choice))
    monkeypatch.setattr(run_model.Launch, "resources", lambda *_: resources({has, *installed}, 1000))
    with ExitStack() as stack:
        if error:
            stack.enter_context(pytest.raises(error))
        run_model.Launch(stack, tmp_path, [], [])._accept("org/name", False, size_mb * MB)
    assert installed == added
