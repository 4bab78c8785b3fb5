"""``meshd chat``: what becomes of a conversation when a question cannot be answered."""

from __future__ import annotations

import io
import sys
import threading
from contextlib import ExitStack

import pytest

from meshd.api.http.guards import Access, ApiKey, Guards, Right
from meshd.cli import run
from meshd.cli.chat import waiting
from meshd.cli.shared.common import _is_fallback, connect_with_fallbacks
from meshd.cli.shared.load_wait import awaited
from meshd.client import Piece, key_policy
from meshd.directory import Directory
from meshd.errors import MeshdError, StageUnavailable
from meshd.status.documents import HiveDocument, PeerEntry
from meshd.status.reader import read
from meshd.vocabulary import Endpoint, LayerRange
from tests.api.rig import SPEC, Rig, member, served
from tests.fakes.chain import N1, N2, FakeChain
from tests.status.doctor.documents import hive, peer


class Typed(io.StringIO):
    """What a person types, or a script sends."""

    def __init__(self, text: str, *, person: bool) -> None:
        super().__init__(text)
        self.isatty = lambda: person  # type: ignore[method-assign]


def talk(text: str, rig: Rig, monkeypatch: pytest.MonkeyPatch, *, person: bool) -> int:
    monkeypatch.setattr(sys, "stdin", Typed(text, person=person))
    with served(rig) as url:
        return run(["chat", "--max-tokens", "3", "--url", url])


class Once(FakeChain):
    """Fails the first time."""

    def generate(self, request):  # type: ignore[no-untyped-def]  # as its parent's
        self.error = None if self.requests else StageUnavailable([LayerRange(15, 30)])
        return super().generate(request)


def test_a_person_is_told_and_asks_again(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    rig = Rig(Once(tuple(b"yes")))
    assert talk("who?\nand now?\n", rig, monkeypatch, person=True) == 0
    said = capsys.readouterr()
    assert said.err == "meshd: stage 15..30 unavailable: no live replica\n"
    assert "yes" in said.out
    first, second = (bytes(request.prompt).decode() for request in rig.chain.requests)
    assert "who?" in first
    assert "who?" not in second


def test_a_script_ends_with_a_failure(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    assert talk("who?\nand now?\n", Rig(Once(tuple(b"yes"))), monkeypatch, person=False) == 1
    assert "stage 15..30 unavailable" in capsys.readouterr().err


@pytest.mark.parametrize("person", [True, False])
def test_an_answer_that_was_cut_says_why(
    person: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def told(text: str, code: int = 0) -> str:
        assert talk(text, Rig(FakeChain(tuple(b"yes " * 50))), monkeypatch, person=person) == code
        said = capsys.readouterr()
        assert ("[" in said.out) == person, "a script reads answers only"
        return said.out if person else said.err

    assert "[the response was truncated after 3 tokens; --max-tokens allows more]" in told("who?\n")
    question = "x" * (SPEC.context - len("user: \nassistant: ") - 2)
    assert "[the response was truncated: the model's context window is full; /new starts a new conversation]" in told(
        f"{question}\n"
    )


def test_a_question_beyond_the_context_names_the_cure(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert talk("x" * SPEC.context + "\n", Rig(FakeChain(tuple(b"yes"))), monkeypatch, person=True) == 0
    assert capsys.readouterr().err.endswith("or --kv-reserve; /new starts a new conversation\n")


def test_commands_and_several_lines(monkeypatch, capsys):
    rig = Rig(FakeChain(tuple(b"yes")))
    assert talk('one\n/clear\n/hlep\n"""two\n/bye\n"""\n/bye\nnever\n', rig, monkeypatch, person=True) == 0
    assert "/quit exits" in capsys.readouterr().err
    prompts = [bytes(request.prompt) for request in rig.chain.requests]
    assert prompts == [b"user: one\nassistant: ", b"user: two\n/bye\nassistant: "]


def test_reasoning_stays_out_of_the_answer(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", Typed("why?\n", person=False))
    with served(Rig(FakeChain(tuple(b"<think>\nhm\n</think>\n\nso")))) as url:
        assert run(["chat", "--url", url]) == 0
    said = capsys.readouterr()
    assert said.out == "> so\n> \n"
    assert said.err.startswith("hm\n\n")


@pytest.mark.parametrize("named", [False, True])
def test_a_chat_continues_at_a_peer_unless_a_url_is_given(named, monkeypatch):
    key, other = "correct-horse-battery-staple", Rig(FakeChain(tuple(b"yes")))
    guards = Guards(Access((ApiKey.of(key, Right.INFER),), trust_loopback=False))
    with served(other, guards=guards) as other_url, ExitStack() as own_node:
        http = Endpoint.parse(other_url.removeprefix("http://"))
        room = [member(N1, "n1", (0, 30)), member(N2, "n2", (0, 30), http=http, addresses=(http,))]
        own = Rig(FakeChain(tuple(b"yes")), directory=Directory(N1).replace(room))
        own_url = own_node.enter_context(served(own))

        def messages():
            yield "one"
            own_node.close()
            yield from ("two", "/quit")

        monkeypatch.setenv("MESHD_API_KEY", key)
        monkeypatch.setenv("MESHD_URL", own_url if named else "")
        monkeypatch.setattr("meshd.cli.chat.ask.default_url", lambda _state: own_url)
        monkeypatch.setattr("meshd.cli.chat.ask._next_message", messages().__next__)
        assert run(["chat", "--max-tokens", "3"]) == int(named)
    assert (len(own.chain.requests), len(other.chain.requests)) == (1, int(not named))


def test_a_peer_is_asked_only_from_the_network_where_the_chat_began(tmp_path, monkeypatch):
    other = Rig(FakeChain(tuple(b"yes")))
    with served(other) as other_url, ExitStack() as own_node:
        http = Endpoint.parse(other_url.removeprefix("http://"))
        room = [member(N1, "n1", (0, 30)), member(N2, "n2", (0, 30), http=http, addresses=(http,))]
        own_url = own_node.enter_context(served(Rig(directory=Directory(N1).replace(room))))
        monkeypatch.setattr("meshd.cli.shared.common._PEERS_TIMEOUT_S", 30.0)
        with connect_with_fallbacks(own_url, tmp_path)[0] as client:
            own_node.close()
            assert key_policy._source_addresses(http.host) == {"127.0.0.1"}
            with monkeypatch.context() as away:
                away.setattr(key_policy, "_source_addresses", lambda _host: {"10.9.0.7"})
                with pytest.raises(MeshdError, match="changed its network"):
                    client.get("/v1/models")
                with pytest.raises(MeshdError):
                    list(client.stream("hi", max_tokens=3, patience_s=0.0))
            assert not other.chain.requests
            client.ask("hi", max_tokens=3)
    assert len(other.chain.requests) == 1


def test_a_silent_answer_says_what_it_waits_for(monkeypatch, capsys):
    monkeypatch.setattr(waiting, "STALL_NOTICE_DELAY_S", 0.0)
    monkeypatch.setattr(waiting, "LINE_EVERY_S", 0.0)
    monkeypatch.setattr(waiting, "_POLL_S", 0.001)
    hives = [
        {"missing": [[15, 30]], "arriving": [], "gone": {"names": ["pi"], "text": "", "remedy": ""}},
        *[{"missing": [[15, 30]], "arriving": [{"layers": [15, 30], "progress": 0.4}]}] * 2,
    ]
    silent, whole = threading.Event(), threading.Event()

    def look():
        if silent.is_set() and not hives:
            whole.set()
        return awaited("m", None, read(HiveDocument, hive(**hives.pop(0)))) if silent.is_set() and hives else ""

    def answer():
        yield Piece("Paris")
        silent.set()
        whole.wait()
        yield Piece(" it is.")

    assert "".join(piece.text for piece in waiting.explained(answer(), look)) == "Paris it is."
    assert capsys.readouterr().err.splitlines() == [
        "",
        "[waiting: no device has loaded layers 15..30 of m yet; pi held those layers, and went offline]",
        "[waiting: layers 15..30 of m are loading, 40 %]",
    ]


def test_only_a_live_peers_own_address_gets_the_key():
    assert _is_fallback(read(PeerEntry, peer("n2", None)))
    for wrong in ({"http": "http://127.0.0.1:8090"}, {"http": None}, {"state": "dead"}, {"beacon_only": True}):
        assert not _is_fallback(read(PeerEntry, peer("n2", None, **wrong)))


@pytest.mark.parametrize(
    "way", [{"reached_through": "n3"}, {"behind_nat": True}, {"one_way": True, "last_heard_s": None}]
)
def test_the_address_of_a_peer_in_another_place_gets_no_key(way):
    assert not _is_fallback(read(PeerEntry, peer("n2", None, **way)))


def test_ollamas_commands_with_arguments_are_no_questions(monkeypatch, capsys):
    rig = Rig(FakeChain(tuple(b"yes")))
    assert talk("/set wordwrap\n/show info\n/tmp is full\n", rig, monkeypatch, person=True) == 0
    told = capsys.readouterr().err
    assert told.count("/quit exits") == 2
    assert "/set wordwrap is not a supported command" in told
    assert [bytes(request.prompt) for request in rig.chain.requests] == [b"user: /tmp is full\nassistant: "]


def test_a_system_message_is_set_in_mid_chat_and_outlasts_a_new_conversation(monkeypatch, capsys):
    rig = Rig(FakeChain(tuple(b"yes")))
    typed = 'a\n/set system Be brief.\nb\n/set system """Be\nkind."""\n/new\n/show system\nc\n/set system\n/new\nd\n'
    assert talk(typed, rig, monkeypatch, person=True) == 0
    assert "Be\nkind.\n" in capsys.readouterr().err
    _, second, third, fourth = (bytes(request.prompt) for request in rig.chain.requests)
    assert second.startswith(b"system: Be brief.\nuser: a\n")
    assert (third, fourth) == (b"system: Be\nkind.\nuser: c\nassistant: ", b"user: d\nassistant: ")


def test_a_parameter_is_set_and_a_wrong_value_changes_nothing(monkeypatch, capsys):
    settings = ("num_predict 2", "max_tokens 0", "temperature nan", "seed 1.5", "mirostat 1", "seed")
    typed = "".join(f"/set parameter {setting}\n" for setting in settings) + "/set verbose\n/show parameters\nwho?\n"
    assert talk(typed, Rig(FakeChain(tuple(b"yes yes"))), monkeypatch, person=True) == 0
    said = capsys.readouterr()
    assert "truncated after 2 tokens" in said.out
    assert said.err.count("meshd: ") == 5
    assert "temperature 0.7\nmax_tokens 2\n" in said.err
    assert "tokens/s" in said.err


def test_a_question_needs_no_quotes():
    rig = Rig(FakeChain(tuple(b"yes")))
    with served(rig) as url:
        assert run(["ask", "why", "is", "it", "10:30", "--max-tokens", "3", "--url", url]) == 0
    assert bytes(rig.chain.requests[0].prompt) == b"user: why is it 10:30\nassistant: "
