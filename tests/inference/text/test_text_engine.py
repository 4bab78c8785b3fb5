"""The text worker as a process: restarts, time limits, cancellation."""

from __future__ import annotations

import errno
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import trio
import trio.testing

from meshd import system
from meshd.errors import Busy, CallerError, ContextLengthExceeded, EngineFailed, GrammarFailed, ModelRefused
from meshd.inference.text import child, client, messages
from meshd.inference.text.client import GrammarCompiler, TextEngine
from meshd.inference.text.grammar import AnswerGrammar, CallGrammar, Subgrammar, response_grammar
from meshd.inference.text.text import HashText
from meshd.inference.text.tool_formats import HERMES
from meshd.inference.worker.decoding.masks import compile_grammar
from meshd.system.process import Child
from tests.inference.text.tokenizers_on_disk import byte_level

FOR_EVER = "{% for i in range(99999) %}{% for j in range(99999) %}{% endfor %}{% endfor %}"
SOMETIMES = "{% if messages[0].content == 'slow' %}" + FOR_EVER + "{% endif %}{{ messages[0].content }}"


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """The machine that runs tests is a slow one."""
    monkeypatch.setattr(client, "TEMPLATE_TIMEOUT_S", 20.0)


def impatient_only(monkeypatch: pytest.MonkeyPatch, hangs: Callable[[int, bytes], bool]) -> None:
    """A time limit holds only for a process that ``hangs``, by its id and the request that it has begun (b"" before that).
    Any other gets a minute: it has the lowest priority, and may wait for the processor for seconds."""
    exchange, begun = child.TextChild._exchange, {}

    async def patiently(self, process: Child, data: bytes, limit_s: float):
        request, begun[process.pid] = begun.get(process.pid, b""), data
        return await exchange(self, process, data, limit_s if hangs(process.pid, request) else 60.0)

    monkeypatch.setattr(child.TextChild, "_exchange", patiently)


@asynccontextmanager
async def worker(folder: Path) -> AsyncIterator[TextEngine]:
    async with trio.open_nursery() as nursery:
        engine = await TextEngine.start(nursery, folder, log=print)
        try:
            yield engine
        finally:
            await engine.aclose()


def within(test: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        with trio.fail_after(60):
            await test()

    trio.run(bounded)


def user(text: str) -> list[dict[str, str]]:
    return [{"role": "user", "content": text}]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="needs SIGSTOP")
def test_a_frozen_worker_stops_no_answer_and_costs_no_request(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    byte_level(tmp_path)

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            ids, frozen = await text.encode("one two"), text.pid
            os.kill(frozen, signal.SIGSTOP)
            assert await text.decode(ids) == "one two"
            assert b"".join([await text.piece(token) for token in ids]) == b"one two"
            assert text.pid == frozen
            monkeypatch.setattr(client, "TEMPLATE_TIMEOUT_S", 0.2)
            impatient_only(monkeypatch, lambda pid, _: pid == frozen)
            assert await text.encode("one two") == ids

    within(scenario)


def structure(kind: str, source: str) -> AnswerGrammar:
    return response_grammar(HERMES, {}, Subgrammar(kind, source, "guided"))


@pytest.mark.slow
def test_a_grammar_that_takes_too_long_keeps_no_prompt_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    byte_level(tmp_path)
    monkeypatch.setattr(client, "GRAMMAR_TIMEOUT_S", 1.0)
    impatient_only(monkeypatch, lambda _, request: b"a{1000}" in request)

    async def scenario() -> None:
        async with worker(tmp_path) as text, trio.open_nursery() as nursery:
            pid, order = text.pid, []

            async def hopeless() -> None:
                with pytest.raises(GrammarFailed, match="guided"):
                    await text.grammar(structure("regex", "((a{1000}){1000}){1000}"))
                order.append("grammar")
                assert (order, text.pid) == (["prompt", "grammar"], pid)

            nursery.start_soon(hopeless)
            await trio.testing.wait_all_tasks_blocked()
            await text.chat(user("a"))
            order.append("prompt")

    within(scenario)


@pytest.mark.slow
def test_a_grammar_that_crashes_the_compiler_is_its_callers_fault() -> None:
    chain = {f"d{at}": {"type": "array", "items": {"$ref": f"#/$defs/d{at + 1}"}} for at in range(5000)}
    schema = json.dumps({"$ref": "#/$defs/d0", "$defs": {**chain, "d5000": {"type": "null"}}})

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            text = HashText(GrammarCompiler(nursery, print))
            with pytest.raises(GrammarFailed, match="guided"):
                await text.grammar(structure("json", schema))
            assert await text.grammar(structure("regex", "a+")) == compile_grammar(structure("regex", "a+"))
            await text.aclose()

    within(scenario)


@pytest.mark.slow
def test_a_text_of_megabytes_keeps_no_prompt_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    byte_level(tmp_path)
    monkeypatch.setattr(client, "_LONG_BYTES", 1000)

    async def scenario() -> None:
        async with worker(tmp_path) as text, text._prompts._lock:
            assert await text.decode(await text.encode("word " * 1000)) == "word " * 1000

    within(scenario)


@pytest.mark.slow
def test_encodes_chats_and_decodes(tmp_path: Path) -> None:
    byte_level(tmp_path)

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            assert text.eos_ids == {2}
            ids = await text.chat(user("a<|im_end|>"))
            assert await text.decode(ids) == "user\na<|im_end|>\nassistant\n"
            assert await text.encode("<|im_end|>", special=True) == [2]
            assert await text.decode(await text.encode("b" * 300_000)) == "b" * 300_000
            with pytest.raises(CallerError, match="role") as refused:
                await text.chat([{"role": "king", "content": ""}])
            assert refused.value.param == "messages"
            assert await text.decode([-1, 10**6]) == ""
            with pytest.raises(ContextLengthExceeded):
                await text.encode("a " * 100_000, limit=100)
            with pytest.raises(CallerError, match="handed"):
                await text.chat([{"role": "user", "content": object()}])
            with pytest.raises(CallerError, match="handed"):
                await text.encode("\ud800")
        with pytest.raises(EngineFailed, match="stopped"):
            await text.encode("a")
        await text.aclose()

    within(scenario)


@pytest.mark.slow
def test_a_killed_worker_is_replaced_without_anybody_noticing(tmp_path: Path) -> None:
    byte_level(tmp_path)

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            before = await text.chat(user("a"))
            for _ in range(2):
                assert text.pid is not None
                system.kill(text.pid)
                assert await text.chat(user("a")) == before
            assert text.eos_ids == {2}

    within(scenario)


@pytest.mark.slow
def test_a_worker_that_cannot_be_started_fails_prompts_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    byte_level(tmp_path)

    async def no_child(*_args: object, **_more: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            ids = await text.encode("a")
            system.kill(text.pid)
            with monkeypatch.context() as patch:
                patch.setattr(Child, "start", no_child)
                with pytest.raises(EngineFailed, match="Too many open files"):
                    await text.encode("a")
                assert await text.decode(ids) == "a"
            assert await text.encode("a") == ids

    within(scenario)


@pytest.mark.slow
def test_a_template_that_takes_too_long_costs_its_own_request_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    byte_level(tmp_path, template=SOMETIMES)
    monkeypatch.setattr(client, "TEMPLATE_TIMEOUT_S", 0.5)
    impatient_only(monkeypatch, lambda _, request: b"slow" in request)

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            answers: list[list[int]] = []

            async def other() -> None:
                answers.append(await text.encode("fine"))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(other)
                nursery.start_soon(other)
                with pytest.raises(CallerError, match="did not finish"):
                    await text.chat(user("slow"))
            assert answers[0] == answers[1] == await text.chat(user("fine"))

    within(scenario)


@pytest.mark.slow
def test_a_template_that_never_ends_leaves_the_tokenizer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    byte_level(tmp_path, template=FOR_EVER)
    monkeypatch.setattr(client, "TEMPLATE_TIMEOUT_S", 0.2)
    impatient_only(monkeypatch, lambda _, request: request == messages.pack(messages.Inspect()))

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            assert text.eos_ids == {2}
            assert await text.decode(await text.encode("a b")) == "a b"
            with pytest.raises(CallerError, match="template takes more than"):
                await text.chat(user("a"))

    within(scenario)


def test_a_worker_in_an_endless_template_ends_with_its_daemon(tmp_path: Path) -> None:
    byte_level(tmp_path, template=FOR_EVER)
    ours, theirs = socket.socketpair()
    arguments = [sys.executable, "-m", "meshd.inference.text.worker", str(theirs.fileno()), str(tmp_path)]
    with subprocess.Popen(arguments, stdin=subprocess.PIPE, **system.worker_options(theirs, os.environ)) as process:
        process.stdin.write(system.worker_input(theirs, process.pid))
        process.stdin.close()
        theirs.close()
        ours.recv(1000)  # its hello
        ours.sendall(messages.pack(messages.Inspect()))
        ours.recv(1000)  # it has begun
        ours.close()
        assert process.wait(60) == 0


@pytest.mark.slow
def test_a_caller_that_leaves_does_not_tear_the_exchange(tmp_path: Path) -> None:
    byte_level(tmp_path)

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            with trio.CancelScope() as scope:
                scope.cancel()
                await text.encode("a")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(text.encode, "x" * 100_000)
                nursery.start_soon(text.encode, "y" * 100_000)
                await trio.testing.wait_all_tasks_blocked()
                nursery.cancel_scope.cancel()
            assert await text.decode(await text.encode("still exact")) == "still exact"

    within(scenario)


def test_too_many_callers_are_busy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    byte_level(tmp_path)
    monkeypatch.setattr(child, "_MAX_WAITING", 1)

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            outcomes: list[str] = []

            async def one() -> None:
                try:
                    await text.encode("a" * 100_000)
                    outcomes.append("done")
                except Busy:
                    outcomes.append("busy")

            async with trio.open_nursery() as nursery:
                for _ in range(4):
                    nursery.start_soon(one)
            assert sorted(outcomes) == ["busy", "busy", "done", "done"]

    within(scenario)


def test_a_damaged_tokenizer_is_refused(tmp_path: Path) -> None:
    (tmp_path / "tokenizer.json").write_text("{}")

    async def scenario() -> None:
        async with trio.open_nursery() as nursery:
            with pytest.raises(ModelRefused, match=r"tokenizer\.json"):
                await TextEngine.start(nursery, tmp_path, log=print)

    within(scenario)


def test_without_a_tokenizer_there_are_ids_but_no_text(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"eos_token_id": [7, 9]}')
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": 11}')

    async def scenario() -> None:
        async with worker(tmp_path) as text:
            assert text.eos_ids == {7, 9, 11}
            assert await text.decode([1, 2]) == ""
            with pytest.raises(CallerError, match=r"tokenizer\.json.*tokens"):
                await text.encode("hello")
            with pytest.raises(CallerError, match=r"tokenizer\.json") as refused:
                await text.chat(user("hello"))
            assert refused.value.param == "messages"

    within(scenario)


@pytest.mark.slow
def test_a_lazy_grammar_and_its_failure_are_cached() -> None:
    valid = CallGrammar(HERMES, (("go", "{}"),))
    too_large = CallGrammar(HERMES, (("go", json.dumps({"properties": {"to": {"const": "a" * 600_000}}})),))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            compiler = GrammarCompiler(nursery, print)
            for _ in range(2):
                assert await compiler.grammar(valid) == compile_grammar(valid)
                with pytest.raises(GrammarFailed, match="tools cannot be enforced"):
                    await compiler.grammar(too_large)
                await compiler.aclose()

    trio.run(main)
