"""What whole daemons show of their prompts: in the status, in the log and to the doctor."""

import json
from contextlib import suppress
from random import Random

import pytest
import trio
from rich.console import Console

from meshd.cli.room.status import status_summary
from meshd.errors import ContextLengthExceeded
from meshd.status.documents import StatusDocument
from meshd.status.reader import read
from tests.sim.whole.asking import Attempt, Wish, call
from tests.sim.whole.models import story

SLOW = "hash:12,layer_mb=10,step_ms=400"
SECRET = "walrus"


def text(seed, letters):
    return SECRET + "".join(Random(seed).choices("abcdefgh ", k=letters - len(SECRET)))


def logged(device, kind):
    assert SECRET not in json.dumps(device.daemon.log.recent)
    return [event for event in device.daemon.log.recent if event["ev"] == kind]


async def serving(script):
    device = script.add(400, "--model", SLOW, models=())
    await script.until(lambda: device.layers, 60.0)
    await script.answered(device, 12)
    return device


async def ask(device, prompt):
    await call(device, "/chain", {"model": "hash:12", "prompt": prompt, "max_tokens": 1})


async def printed_status(device):
    console = Console(width=200)
    with console.capture() as printed:
        console.print(status_summary(read(StatusDocument, await call(device, "/status"))))
    return printed.get()


async def findings(device):
    await trio.sleep(1.0)
    return {each["code"]: each["text"] for each in (await call(device, "/mesh/room"))["findings"]}


@pytest.mark.slow
@story
async def test_progress_and_reuse_show_at_the_entry_and_at_the_node_that_forwards(script):
    entry = await serving(script)
    other = script.add(400, models=(11,))
    await trio.sleep(15.0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ask, other, text(1, 3000))
        await script.until(lambda: logged(entry, "reading"))
        await trio.sleep(1.5)
        asked_at = trio.current_time()
        (row,) = (await call(entry, "/status"))["reading"]
        (forwarded,) = (await call(other, "/status"))["reading"]
        assert " s left" in await printed_status(entry)
    assert list(row) == ["request", "model", "tokens", "read", "cached", "eta_s"]
    assert 0 < forwarded["read"] <= row["read"] < row["tokens"] == 3000
    assert row["eta_s"] == pytest.approx(trio.current_time() - asked_at, rel=0.2)

    await ask(other, text(1, 2048) + text(2, 100))
    first, second = logged(entry, "answer")[-2:]
    assert (first["session"], first["prompt_tokens"], first["cached_tokens"]) == (row["request"], 3000, 0)
    assert "cache_miss" not in first
    assert (second["cached_tokens"], second["cache_miss"]) == (2048, {"at": 2048, "reason": "changed"})
    for device in (entry, other):
        status = await call(device, "/status")
        assert (status["reading"], len(status["last_read"])) == ([], 2)
        assert "2048 reused; at token 2048 it differs" in await printed_status(device)
    assert not logged(entry, "cancelled")


@story
async def test_a_client_that_hangs_up_is_logged(script):
    entry = await serving(script)
    now = trio.current_time()
    attempt = Attempt(Wish(9, text(1, 3000), 1, 12, 60.0), entry, now, now)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(attempt.run)
        await script.until(lambda: logged(entry, "reading"))
        attempt._scope.cancel()
    (cancelled,) = logged(entry, "cancelled")
    assert 0 < cancelled["read"] < cancelled["prompt_tokens"] == 3000
    assert (await call(entry, "/status"))["reading"] == []


@story
async def test_the_doctor_notices_a_clock_and_not_separate_chats(script):
    entry = await serving(script)
    for number in range(5):
        await ask(entry, text("system", 300) + text(number, 200))
    assert "broken_prefix" not in await findings(entry)
    for minute in range(4):
        await ask(entry, f"It is 12:0{minute}. " + text("system", 300) + text(minute, 20))
    assert "at token 10 of 333" in (await findings(entry))["broken_prefix"]


@story
async def test_a_prompt_beyond_the_context_is_logged_once_in_every_dialect(script):
    entry = await serving(script)
    context = (await call(entry, "/status"))["models"][0]["context_length"]
    long = text(1, context + 1)
    messages = [{"role": "user", "content": long}]
    bodies = {
        **{path: {"prompt": long} for path in ("/chain", "/v1/completions", "/api/generate")},
        **{path: {"messages": messages} for path in ("/v1/chat/completions", "/v1/messages", "/api/chat")},
        "/v1/responses": {"input": long},
    }
    assert "context_exceeded" not in await findings(entry)
    for count, (path, body) in enumerate(bodies.items(), 1):
        with suppress(ContextLengthExceeded):
            await call(entry, path, {"model": "hash:12", "max_tokens": 1, "stream": False, **body})
        assert len(logged(entry, "context_exceeded")) == count, path
    messages += [{"role": "assistant", "content": "Yes."}, {"role": "user", "content": "Why?"}]
    await call(entry, "/api/chat", {"messages": messages, "stream": False, "options": {"num_predict": 1}})
    assert (await findings(entry))["context_exceeded"].endswith(f"{context} tokens of hash:12: 7 refused, 1 truncated")
