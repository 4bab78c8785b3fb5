"""A running node follows its file of API keys."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio

from meshd.api.http.guards import parse_key_file
from meshd.config import Config
from meshd.node import key_file
from meshd.node.listen import guards_of

ADA = "infer ada-0123456789abcdef\n"
BOB = "admin bob-0123456789abcdef\n"


@pytest.mark.parametrize(
    ("polled", "valid", "logged"),
    [
        ([ADA] * 3, ADA, ["reloaded"]),
        (["", ADA + BOB, None, ADA + BOB], ADA + BOB, []),
        ([f"{ADA}infre eve-0123456789abcdef\n"] * 3, ADA, ["line 2"]),
        ([None] * 3, "", ["is missing"]),
        ([None, None, BOB, BOB], BOB, ["is missing", "reloaded"]),
        (["binary\0"] * 3, ADA + BOB, ["previous keys stay valid"]),
    ],
    ids=["deleted line", "being saved", "typo", "deleted file", "restored file", "unreadable"],
)
def test_the_keys_follow_the_file(tmp_path, monkeypatch, polled, valid, logged):
    path = tmp_path / "keys"
    path.write_text(ADA + BOB)
    log = Mock()
    watch = key_file.KeyFileWatch(path, log)
    contents = list(polled)

    async def edit(_seconds):
        if not contents:
            raise EOFError
        path.unlink(missing_ok=True)
        if (content := contents.pop(0)) is not None:
            path.write_text(content)

    monkeypatch.setattr(key_file, "trio", SimpleNamespace(sleep=edit, to_thread=trio.to_thread))
    with pytest.raises(EOFError):
        trio.run(watch.run)
    assert list(watch.keys) == parse_key_file(valid, "keys")
    for words, call in zip(logged, log.emit.call_args_list, strict=True):
        assert words in call.kwargs["text"]


def test_withdrawing_the_last_key_does_not_open_the_node_to_everybody(tmp_path):
    (tmp_path / "keys").touch()
    config = Config(state_dir=tmp_path, insecure_lan=True, api_key_file=tmp_path / "keys")
    assert not guards_of(config, None).access.open_all
