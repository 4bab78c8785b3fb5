"""A forwarded stream goes on at another entry, wherever it was cut."""

import json
import random
import re
import uuid
from contextlib import aclosing
from dataclasses import replace

import pytest
import trio
import trio.testing

from meshd.api import forward, journal
from meshd.api.app import App
from meshd.api.forward import RequestForwarder, take_over
from meshd.api.http.budget import Budget
from meshd.api.http.message import Request
from meshd.errors import LinkLost, MeshdError, NotReady, StageUnavailable
from meshd.inference.text.text import TemplateFacts
from meshd.vocabulary import LayerRange
from tests.api.dialects.entry import FUNCTION, HI, SCHEMA, saying
from tests.api.forwarding import N3, ROOM, Client
from tests.api.rig import Rig
from tests.fakes import chain
from tests.fakes.chain import N1, N2
from tests.fakes.links import FakeNet

CALL = 'Wait.<tool_call>\n{"name": "weather", "arguments": {"city": "Köln"}}\n</tool_call>'
THOUGHT = '<think>Hm ö</think>So<tool_call>{"name": "weather", "arguments": {"a": 1}}</tool_call>'
CHAT = {"messages": HI, "tools": [FUNCTION], "stream_options": {"include_usage": True}}
CASES = {
    "tool": ("/v1/chat/completions", CHAT, CALL),
    "choices": ("/v1/chat/completions", {"messages": HI, "n": 2, "logprobs": True, "top_logprobs": 2}, "Köln"),
    "stop": ("/v1/completions", {"prompt": "hi", "stop": ["END"], "n": 2}, "a EN b END c"),
    "length": ("/v1/completions", {"prompt": "hi", "stop": ["END"], "max_tokens": 4}, "a EN b"),
    "chain": ("/chain", {"prompt": "hi", "max_tokens": 20, "temperature": 1}, "Köln"),
    "ollama": ("/api/chat", {"messages": HI, "tools": [FUNCTION]}, CALL),
    "reasoning": ("/v1/chat/completions", CHAT, THOUGHT),
    "stop after a thought": ("/v1/chat/completions", {"messages": HI, "stop": "."}, "<think>a. b</think>c. d"),
    "budget": ("/v1/chat/completions", {"messages": HI, "reasoning_budget": 2}, "<think>abcdefghijklmno"),
    "responses": ("/v1/responses", {"input": "hi", "tools": [{"type": "function", **FUNCTION["function"]}]}, THOUGHT),
    "anthropic": (
        "/v1/messages",
        {"messages": HI, "max_tokens": 200, "tools": [{"name": "weather", "input_schema": SCHEMA}]},
        THOUGHT,
    ),
}


class Cut:
    """An entry's stream that breaks after so many parts."""

    def __init__(self, stream, parts):
        self.stream, self.parts = stream, parts

    def __getattr__(self, name):
        return getattr(self.stream, name)

    async def send(self, message):
        if message.kind == "part":
            if not self.parts:
                raise LinkLost("reset")
            self.parts -= 1
        await self.stream.send(message)


def answer(path, body, first, second, cuts, *, older=None, loads=None):
    """What the client gets if the entries, as they are asked, break off after ``cuts`` parts. ``older`` knows no journal.

    ``loads`` is the rig of the forwarding node, which gets its tokenizer only once an entry has failed.
    """
    cuts, client = list(cuts), Client()
    own = replace(loads or Rig(), text=None)

    async def serve(node, links, rig):
        app = App(replace(rig.node(), rng=random.Random(node)))
        async with aclosing(links.inbound()) as inbound:
            async for peer, message, stream in inbound:
                chain.SESSION = node
                head = {name: value for name, value in message.head.items() if name not in ("record", "resume")}
                asked = type(message)(message.kind, head, message.body) if node == older else message
                try:
                    await take_over(app, peer, asked, Cut(stream, cuts.pop(0)) if cuts else stream)
                except MeshdError:
                    own.text = loads.text if loads else None
                    stream.fail(NotReady("cut off"))

    async def main():
        net, failure = FakeNet(), None
        own.pass_on = RequestForwarder(net.join(N1), lambda: ROOM)
        app = App(own.node())
        request = Request("POST", path, body=json.dumps({**body, "stream": True}).encode())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, N2, net.join(N2), first)
            nursery.start_soon(serve, N3, net.join(N3), second)
            try:
                await app._dispatch(request, client)
            except NotReady as error:
                failure = error
            nursery.cancel_scope.cancel()
        return client.got, failure

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chain, "SESSION", chain.SESSION)  # each entry has its own
        patch.setattr(uuid, "uuid4", lambda: uuid.UUID(int=7))  # a dialect's id
        return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def timeless(got):
    """Without the clock, and without the reports that an entry takes to its grave."""
    got = re.sub(rb'"(created|\w+_at|\w+_duration)":("[^"]*"|\d+)', b"", got)
    return re.sub(rb'"route":\[.*', b"", got)


def thinking(text):
    rig = saying(text)
    rig.text.template = TemplateFacts(thinks=True)
    return rig


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_the_client_gets_the_undisturbed_stream_wherever_it_is_cut(case):
    path, body, text = CASES[case]
    wanted, _ = answer(path, body, thinking(text), thinking(text), [])
    assert b'"error":{' not in wanted
    assert b"<think>" not in wanted
    for cut in range(1, min(wanted.count(b"\n\n") or 8, 16)):
        got, failure = answer(path, body, thinking(text), thinking(text), [cut])
        assert (timeless(got), failure) == (timeless(wanted), None), cut
        assert len(set(re.findall(rb'"created":\d+', got))) <= 1


def test_a_report_that_died_with_its_entry_still_has_the_route_and_the_cached_tokens():
    second = saying("abc")
    got, _ = answer("/chain", {"prompt": "hi", "max_tokens": 3}, saying("abc"), second, [4])
    report = json.loads(got.split(b"data: ")[-1])
    assert [hop["layers"] for hop in report["route"]] == [[0, 15], [15, 30]]
    assert (report["text"], report["routing"]["mode"]) == ("abc", "exploit")
    assert report["usage"]["prompt_tokens_details"]["cached_tokens"] == 2
    assert not second.chain.requests


def test_journals_share_one_budget_and_one_that_finds_no_room_frees_its_own():
    budget = Budget(100, "journals")
    with budget.share() as one, budget.share() as two:
        first, second = journal.JournalKeeper(one), journal.JournalKeeper(two)
        for keeper in (first, second, second, first, second):
            keeper.add(b"part", b"n" * 40)
        assert (first.gap, len(first.journal().notes), budget.used) == ("", 2, 80)
        assert "other streams" in second.gap
    assert budget.used == 0


def test_the_next_entry_goes_on_from_the_same_ids_with_the_same_seed():
    first, second = saying("a quiet night"), saying("A QUIET NIGHT")
    got, failure = answer("/v1/completions", {"prompt": "hi"}, first, second, [3, 4])
    texts = [json.loads(event)["choices"][0]["text"] for event in re.findall(rb"data: (\{.*)", got)]
    assert ("".join(texts), failure) == ("a qUIET night", None)
    requests = [first.chain.requests[0], *second.chain.requests, first.chain.requests[1]]
    assert [bytes(each.forced) for each in requests] == [b"", b"a q", b"a qUIET"]
    assert len({each.sampling.seed for each in requests}) == 1


@pytest.mark.parametrize("why", ["first is older", "next is older", "too long", "no memory", "other words"])
def test_a_stream_that_cannot_be_continued_fails_and_repeats_nothing(why, monkeypatch):
    second = saying("a quiet night")
    if why == "too long":
        monkeypatch.setattr(journal, "MAX_JOURNAL_BYTES", 10)
    if why == "no memory":
        monkeypatch.setattr(forward, "JOURNAL_BUDGET_BYTES", 10)
    if why == "other words":
        monkeypatch.setattr(second.text, "decode", lambda *_, **__: trio.to_thread.run_sync(lambda: "?"))
    older = {"first is older": N2, "next is older": N3}.get(why)
    got, failure = answer("/v1/completions", {"prompt": "hi"}, saying("a quiet night"), second, [3], older=older)
    assert re.findall(rb'"text":"(.*?)"', got) == [b"a", b" ", b"q"]
    assert "n2, to which the request was forwarded, is gone" in failure.message


def test_the_next_entrys_own_failure_reaches_the_client():
    second = saying("a quiet night", error=StageUnavailable([LayerRange(15, 30)]))
    got, _ = answer("/v1/completions", {"prompt": "hi"}, saying("a quiet night"), second, [3])
    assert b"stage_unavailable" in got.splitlines()[-2]


def test_a_node_that_has_loaded_the_model_since_it_forwarded_finishes_the_stream():
    entries = saying("a quiet night"), saying("a quiet night")
    got, failure = answer("/v1/completions", {"prompt": "hi"}, *entries, [3, 0], loads=saying("A QUIET NIGHT"))
    assert (b"".join(re.findall(rb'"text":"(.*?)"', got)), failure) == (b"a qUIET NIGHT", None)
