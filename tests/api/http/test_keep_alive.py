"""Signs of life in a stream that has nothing to say."""

from __future__ import annotations

import json

import httpx
import pytest
import trio
import trio.testing

from meshd.api.http import sse
from meshd.api.http.message import Headers, Response, Writer
from meshd.errors import StageUnavailable
from meshd.vocabulary import LayerRange
from tests.api.rig import Rig, client, events_of
from tests.fakes.chain import FakeChain

IDS = tuple(b"a quiet night")
BEAT = {"X-Mesh-Beat": "1"}


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sse, "BEAT_S", 0.02)


def stream(http: httpx.Client, **headers: str) -> tuple[int, list[str]]:
    """Status and lines, up to the second comment or the end."""
    lines: list[str] = []
    body = {"prompt": "x", "max_tokens": len(IDS), "stream": True}
    with http.stream("POST", "/chain", json=body, headers=headers) as answer:
        for line in answer.iter_lines():
            lines.append(line)
            if lines.count(": still here") == 2:
                break
        return answer.status_code, lines


@pytest.mark.parametrize("hold_at", [0, 4])
def test_a_silent_stream_gives_signs_of_life(hold_at: int) -> None:
    with client(Rig(FakeChain(IDS, hold_at=hold_at))) as http:
        status, lines = stream(http, **BEAT)
    assert status == 200
    assert sum(line.startswith('data: {"tokens"') for line in lines) == hold_at, lines
    assert lines.count(": still here") == 2


@pytest.mark.parametrize("path", ["/chain", "/v1/chat/completions", "/v1/completions"])
def test_every_stream_gives_signs_of_life_when_it_is_silent_for_long(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sse, "QUIET_S", 0.02)
    prompt = {"messages": [{"role": "user", "content": "x"}]} if "chat" in path else {"prompt": "x"}
    lines: list[str] = []
    with (
        client(Rig(FakeChain(IDS, hold_at=0))) as http,
        http.stream("POST", path, json={**prompt, "stream": True, "n_indent": 2}) as answer,
    ):
        assert answer.status_code == 200
        assert answer.headers["X-Mesh-Ignored"] == "n_indent", "what the answer's own headers would say"
        for line in answer.iter_lines():
            lines.append(line)
            if len(lines) == 4:
                break
    assert lines == [": still here", ""] * 2


def test_an_answer_in_time_has_no_sign() -> None:
    with client(Rig(FakeChain(IDS))) as http:
        answer = http.post("/chain", json={"prompt": "x", "max_tokens": 3, "stream": True})
    assert len(events_of(answer.text)) == 5


def test_a_failure_before_the_first_token_is_a_status_while_that_can_be(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sse, "BEAT_S", 60.0)
    with client(Rig(FakeChain(IDS, error=StageUnavailable([LayerRange(15, 30)])))) as http:
        status, lines = stream(http, **BEAT)
    assert status == 503
    assert "stage_unavailable" in lines[0]


class Pause:
    """Waited for like an event that is set after a while."""

    async def wait(self) -> None:
        await trio.sleep(0.2)


def test_a_later_failure_is_an_event() -> None:
    gone = StageUnavailable([LayerRange(15, 30)])
    chain = FakeChain(IDS, hold_at=0, release=Pause(), error=gone, error_at=1)  # type: ignore[arg-type]  # only waited for
    with client(Rig(chain)) as http:
        answer = http.post("/chain", json={"prompt": "x", "max_tokens": 3, "stream": True}, headers=BEAT)
    assert answer.status_code == 200
    assert answer.text.startswith(": still here")
    events = [json.loads(line[6:]) for line in answer.text.splitlines() if line.startswith("data: ")]
    assert events[-1]["error"]["code"] == "stage_unavailable"
    assert events[-1]["error"]["status"] == 503


class Sent:
    """A writer that keeps the times at which something was sent."""

    started = False

    def __init__(self) -> None:
        self.times: list[float] = []
        self.began = trio.current_time()

    async def start(self, status: int, headers: Headers) -> None:
        self.started = True
        await trio.lowlevel.checkpoint()

    async def send(self, data: bytes) -> None:
        self.times.append(trio.current_time() - self.began)
        await trio.lowlevel.checkpoint()


def test_an_entry_that_hears_nobody_gives_no_sign() -> None:
    """What a device sends may arrive though nothing reaches it: its client would wait for as long as that lasts."""

    async def run(_writer: Writer) -> Response | None:
        await trio.sleep(10.0)
        return None

    async def scenario() -> None:
        sent = Sent()
        await sse.beating(sent, run, every_s=0.5, deaf=lambda: 2.1 < trio.current_time() - sent.began < 7.0)
        assert not [at for at in sent.times if 2.1 < at < 7.0]
        assert len([at for at in sent.times if at < 2.1]) == 4
        assert [at for at in sent.times if at < 7.2][-1] >= 7.0, "at once when it hears again"

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


def test_an_app_that_cannot_fail_over_gets_signs_of_life_through_a_hiccup() -> None:
    async def run(_writer: Writer) -> None:
        await trio.sleep(2.5 * sse.QUIET_S)

    async def scenario() -> None:
        sent = Sent()
        await sse.beating(sent, run, every_s=sse.QUIET_S, deaf=lambda: True)
        assert sent.times == [10.0, 20.0]

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_client_that_left_is_noticed_by_sending_to_it() -> None:
    """Nothing is computed for it any more, though no token has come yet."""

    class Gone(Sent):
        async def send(self, data: bytes) -> None:
            await super().send(data)
            if len(self.times) == 3:
                raise trio.BrokenResourceError

    async def run(_writer: Writer) -> Response | None:
        await trio.sleep_forever()

    async def scenario() -> None:
        gone = Gone()
        with pytest.raises(trio.BrokenResourceError):
            await sse.beating(gone, run, every_s=sse.QUIET_S, deaf=lambda: False)
        assert gone.times == [10.0, 20.0, 30.0]

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
