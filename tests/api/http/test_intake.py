"""A body below the size limit cannot hold up the event loop, or take memory without a bound."""

import base64
import json
from contextlib import AsyncExitStack
from random import Random

import pytest
import trio
import trio.testing

from meshd.api.fields import MAX_BRACKETS, MAX_COMMAS, read_json
from meshd.api.http.intake import Intake, read_body
from meshd.api.http.message import Request
from meshd.errors import Busy, CallerError
from tests.api.rig import Rig, client
from tests.fakes.chain import FakeChain

LISTS = "[" + "[]," * MAX_BRACKETS + "[]]"
COSTLY = [
    LISTS,
    "9" * 4000,
    *map(json.dumps, (LISTS, [1] * 2 * MAX_COMMAS, [0.1] * 20_000, dict.fromkeys(range(20_000)))),
]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
@pytest.mark.parametrize("value", COSTLY, ids=len)
def test_costly_values_are_refused_before_they_are_made(value, encoding):
    with pytest.raises(CallerError, match="at most"):
        read_json(f'{{"x": {value}}}'.encode(encoding))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_escapes_do_not_hide_the_values_of_json_inside_a_string(encoding):
    with pytest.raises(CallerError, match="opening brackets"):
        read_json(json.dumps({"arguments": LISTS}).replace("[", "\\u005B").encode(encoding))


def test_what_people_really_send_is_read():
    code = json.dumps({"a": [1, 2], "b": {"c": "d"}}) * 10_000
    document = {"prompt": list(range(262_144)), "code": code, "pi": "3" * 5000, "seed": 2**63 - 1}
    assert read_json(json.dumps(document).encode()).document == document


@pytest.fixture
def parsed(monkeypatch):
    """The size of each text that the parser gets."""
    sizes = []
    monkeypatch.setattr(
        json, "loads", lambda text, loads=json.loads, **how: sizes.append(len(text)) or loads(text, **how)
    )
    return sizes


@pytest.mark.parametrize("shift", range(-7, 2))
def test_the_base64_of_photos_reads_the_same_and_passes_the_parser_in_pieces(shift, parsed):
    photo = "QUJD+/09" * 200_000
    document = {"a": "x" * ((256 << 10) - 7 + shift) + "é" + photo, "b": [{photo: f"data:,{photo}\n{photo}"}, 1.5]}
    body = json.dumps(document).encode()
    assert trio.run(read_body, body).document == document
    assert max(parsed) < len(body) / 4


@pytest.mark.parametrize(
    ("plain", "escaped"), [("/", "/"), ("/", "\\/"), ("+", "\\u002B")], ids=["lines", "PHP", ".NET"]
)
def test_escapes_in_base64_do_not_make_the_parser_read_it_at_once(plain, escaped, parsed):
    document = {"images": [base64.encodebytes(Random(0).randbytes(3 << 20)).decode()]}
    body = json.dumps(document).replace(plain, escaped).encode()
    assert trio.run(read_body, body).document == document
    assert max(parsed) < len(body) / 4


@pytest.mark.parametrize(("text", "why"), [(b"\\x", "not JSON"), (b"\\u005B", "opening brackets")])
def test_what_only_looks_like_base64_is_checked(text, why):
    with pytest.raises(CallerError, match=why):
        trio.run(read_body, b'{"a": "%b"}' % (b"A" * (300 << 10) + (text + b"ABCDEFGH") * 70_000 + b"A" * (300 << 10)))


def test_a_long_word_outside_a_string_is_no_json():
    with pytest.raises(CallerError):
        trio.run(read_body, b'{"a": %b}' % (b"1" * (1 << 20)))


def test_every_dialect_refuses_too_many_values():
    paths = ["/chain", "/v1/completions", "/v1/responses", "/v1/messages", "/v1/messages/count_tokens", "/api/chat"]
    with client(Rig()) as http:
        for path in paths:
            answer = http.post(path, content=f'{{"prompt": "hi", "x": {LISTS}}}')
            assert (answer.status_code, "too many values" in answer.text) == (400, True), path


@pytest.mark.slow
def test_a_response_is_bounded_by_choices_tokens_and_logprobs_together():
    rig = Rig(FakeChain((65,)))
    many = {"prompt": [[65] * 50] * 8, "n": 128, "logprobs": 20}
    with client(rig) as http:
        echoed = http.post("/v1/completions", json={**many, "echo": True, "max_tokens": 0})
        assert (echoed.status_code, "set stream" in echoed.text, rig.chain.requests) == (400, True, [])
        endless = http.post("/v1/completions", json={**many, "max_tokens": -1})
    assert (endless.headers["x-mesh-max-tokens"], len(endless.json()["choices"])) == ("24", 1024)


def test_a_conversation_holds_no_more_calls_than_it_could_have_results():
    turn = {"role": "assistant", "tool_calls": [{"function": {"name": "f"}}] * 100}
    with client(Rig()) as http:
        for path in ("/v1/chat/completions", "/api/chat"):
            assert "at most 4096 tool calls" in http.post(path, json={"messages": [turn] * 41}).text


def test_large_bodies_are_read_one_at_a_time_and_tenants_take_turns():
    intake, read = Intake(), []

    async def send(tenant):
        async with intake.admitted(Request("POST", "/", body=b" " * 1_000_000, tenant=tenant)):
            read.append((tenant, trio.current_time()))

    async def main():
        async with trio.open_nursery() as nursery:
            for tenant in "aaaab":
                nursery.start_soon(send, tenant)
                await trio.testing.wait_all_tasks_blocked()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.01))
    assert "".join(tenant for tenant, _ in read) == "abaaa"
    assert len({when for _, when in read}) == 5


def test_parsed_bodies_count_by_their_memory_and_not_by_their_size():
    dense = b"{}," * MAX_BRACKETS

    async def main():
        intake = Intake()
        async with AsyncExitStack() as running:
            for _ in range(10):
                await running.enter_async_context(intake.admitted(Request("POST", "/", body=dense, tenant="a")))
            with pytest.raises(Busy):
                await running.enter_async_context(intake.admitted(Request("POST", "/", body=dense, tenant="a")))
            await running.enter_async_context(intake.admitted(Request("POST", "/", body=dense)))

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
