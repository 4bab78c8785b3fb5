"""A link over a stream: streams, errors, cancellation, backpressure, pings and silence."""

import contextlib
import weakref
from unittest.mock import patch

import pytest
import trio
import trio.testing

from meshd.errors import LinkLost, NeedRows, StreamCancelled
from meshd.links.cork import CORK
from meshd.links.frame import MAX_BODY_BYTES
from meshd.links.interface import Link, Message, Stream
from meshd.links.link import PeerLink
from meshd.links.multiplex import Multiplexer, Pinged
from meshd.links.stream import PeerStream
from tests.links.link_pair import B, Ends, Radio, ends, ignore, run


async def echo(stream: PeerStream) -> None:
    with contextlib.suppress(StreamCancelled), stream:
        message: Message | None = stream.first()
        while message is not None:
            await stream.send(message)
            message = await stream.receive()
        await stream.end()


@pytest.mark.parametrize("memory", [True, False])
def test_messages_go_and_come_back(memory: bool) -> None:
    async def test() -> None:
        async with ends(echo, memory=memory) as pair:
            link: Link = pair.dialler
            stream: Stream = await link.open(Message("first", {"n": 0}))
            bodies = [b"", b"x", b"y" * 100_000, b"z" * 3_000_000]
            async with trio.open_nursery() as nursery:

                async def send() -> None:
                    for body in bodies:
                        await stream.send(Message("next", {}, body))
                    await stream.end()

                nursery.start_soon(send)
                got = []
                while (message := await stream.receive()) is not None:
                    got.append(message.body)
            assert got == [b"", *bodies]
            assert await stream.receive() is None
            await trio.testing.wait_all_tasks_blocked()
            assert pair.dialler.streams == pair.acceptor.streams == 0

    run(test)


def test_messages_that_came_in_one_read_are_answered_in_one_write() -> None:
    async def answer_at_once(stream: PeerStream) -> None:
        with contextlib.suppress(LinkLost):
            await stream.listen(stream.offer)

    async def test() -> None:
        async with ends(answer_at_once, memory=True) as pair:
            streams = [await pair.dialler.open(Message("first")) for _ in range(4)]
            await trio.testing.wait_all_tasks_blocked()
            transport = pair.acceptor._transport
            with patch.object(transport, "write", wraps=transport.write) as write:
                with CORK:
                    assert all(stream.offer(Message("step")) for stream in streams)
                assert [(await stream.receive()).kind for stream in streams] == ["step"] * 4
            assert write.call_count == 1

    run(test)


def test_an_answer_queued_before_leaving_still_arrives() -> None:
    async def answer(stream: PeerStream) -> None:
        with stream:
            await stream.send(Message("answer", {}, bytes(2 << 20)))
            await stream.end()

    async def test() -> None:
        async with ends(answer) as pair:
            with await pair.dialler.open(Message("ask")) as stream:
                message = await stream.receive()
                assert message is not None
                assert len(message.body) == 2 << 20
                assert await stream.receive() is None
                await stream.end()
            await trio.testing.wait_all_tasks_blocked()
            assert pair.dialler.streams == pair.acceptor.streams == 0

    run(test)


def test_errors_come_back_as_their_class_after_what_was_sent() -> None:
    async def refuse(stream: PeerStream) -> None:
        await stream.send(Message("part"))
        stream.fail(NeedRows(9))

    async def test() -> None:
        async with ends(refuse) as pair:
            stream = await pair.dialler.open(Message("step"))
            assert await stream.receive() == Message("part")
            with pytest.raises(NeedRows) as caught:
                await stream.receive()
            assert caught.value.have == 9
            with pytest.raises(NeedRows):
                await stream.send(Message("more"))

    run(test)


@pytest.mark.parametrize("how", ["cancel", "leave", "task"])
def test_leaving_cancels_at_the_peer(how: str) -> None:
    reasons: list[StreamCancelled] = []

    async def wait(stream: PeerStream) -> None:
        assert stream.first() == Message("ask")
        try:
            while await stream.receive() is None:  # its end, before it leaves
                await trio.sleep(0.01)
        except StreamCancelled as error:
            reasons.append(error)

    async def test() -> None:
        async with ends(wait) as pair:
            stream = await pair.dialler.open(Message("ask"))
            await trio.testing.wait_all_tasks_blocked()
            assert pair.acceptor.streams == 1
            if how == "cancel":
                stream.cancel()
            elif how == "leave":
                with stream:
                    await stream.end()
            else:
                with trio.CancelScope() as scope, stream:
                    scope.cancel()
                    await stream.receive()
            while not reasons:
                await trio.sleep(0.01)
            assert pair.dialler.streams == pair.acceptor.streams == 0

    run(test)
    assert len(reasons) == 1


def test_a_stream_left_before_it_was_written_never_reaches_the_peer() -> None:
    async def test() -> None:
        async with ends() as pair:
            (await pair.dialler.open(Message("ask"))).cancel()
            await trio.testing.wait_all_tasks_blocked()
            assert pair.dialler.streams == pair.acceptor.streams == 0

    run(test)


def test_a_cancelled_send_tears_nothing() -> None:
    async def test() -> None:
        async with ends(echo) as pair:
            hurt = await pair.dialler.open(Message("hurt", {}, bytes(MAX_BODY_BYTES)))
            with trio.move_on_after(0.01):
                await hurt.send(Message("more", {}, bytes(1000)))
            hurt.cancel()
            with await pair.dialler.open(Message("fine", {"n": 1})) as stream:
                assert await stream.receive() == Message("fine", {"n": 1})
            assert pair.dialler.usable

    run(test)


def test_a_sender_waits_for_a_reader_that_does_not_read() -> None:
    async def test() -> None:
        async with ends() as pair:
            stream = await pair.dialler.open(Message("first"))
            sent = 0
            with trio.move_on_after(0.2):
                while True:
                    await stream.send(Message("more", {}, bytes(50_000)))
                    sent += 1
            assert 10 < sent < 60

    run(test)


def test_a_lost_connection_ends_every_wait_with_the_reason() -> None:
    async def test() -> None:
        async with ends() as pair:
            stream = await pair.dialler.open(Message("ask"))
            seen: list[str] = []

            async def receive() -> None:
                with pytest.raises(LinkLost) as caught:
                    await stream.receive()
                seen.append(caught.value.message)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(receive)
                await trio.testing.wait_all_tasks_blocked()
                pair.acceptor.close("bored")
                assert await pair.acceptor.closed() == "bored"
                assert await pair.dialler.closed() == "closed by the peer"
            assert "closed by the peer" in seen[0]
            with pytest.raises(LinkLost):
                await pair.dialler.open(Message("ask"))
            with pytest.raises(LinkLost):
                await stream.send(Message("more"))
            stream.cancel()
            stream.fail(NeedRows(1))

    run(test)


def test_bytes_that_are_no_frames_close_the_link() -> None:
    async def test() -> None:
        left, right = trio.testing.memory_stream_pair()
        link = PeerLink(left, Multiplexer(dialler=True), B, accept=lambda stream: stream.cancel())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            await right.send_all(b"GET / HTTP/1.1\r\n\r\n")
            assert (await link.closed()).startswith("bad frame")

    run(test)


def test_pings_measure_and_hurry_while_watched() -> None:
    async def work(stream: trio.abc.ReceiveStream, answers: trio.abc.SendStream) -> None:
        mux = Multiplexer(dialler=False)
        async for raw in stream:
            for event in mux.receive_untrusted(raw):
                assert isinstance(event, Pinged)
                mux.pong(event.nonce, {})
            await answers.send_all(mux.next_bytes())

    async def test() -> None:
        left, right = trio.testing.memory_stream_pair()
        link = PeerLink(left, Multiplexer(dialler=True), B, accept=PeerStream.cancel)

        async def next_pong() -> float:
            start, heard = trio.current_time(), link.last_heard
            while link.last_heard == heard:
                await trio.sleep(0.01)
            return trio.current_time() - start

        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            nursery.start_soon(work, right, right)
            await trio.testing.wait_all_tasks_blocked()
            assert link.rtt_ms is not None
            assert await next_pong() > 1
            async with link.watch():
                await trio.testing.wait_all_tasks_blocked()
                assert await next_pong() < 0.5
            assert trio.current_time() - link.last_heard < 0.5
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


@pytest.mark.parametrize("speaks", [False, True])
@pytest.mark.parametrize(("watched", "least_s", "most_s"), [(True, 9, 12), (False, 29, 35)])
def test_a_peer_that_answers_no_ping_is_silent(watched: bool, least_s: float, most_s: float, speaks: bool) -> None:
    """Also one that still sends pings of its own: nothing says that it hears anything."""

    async def test() -> None:
        left, right = trio.testing.memory_stream_pair()
        link = PeerLink(left, Multiplexer(dialler=True), B, accept=lambda stream: stream.cancel())
        peer = Multiplexer(dialler=False)
        start = trio.current_time()

        async def speak() -> None:
            for nonce in range(1000):
                peer.ping(nonce)
                await right.send_all(peer.next_bytes())
                await trio.sleep(0.5)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            if speaks:
                nursery.start_soon(speak)
            if watched:
                async with link.watch():
                    assert await link.closed() == "silent"
            else:
                assert await link.closed() == "silent"
            nursery.cancel_scope.cancel()
        assert link.last_heard == start
        assert least_s < trio.current_time() - start < most_s

    run(test, mock_clock=True)


@pytest.mark.parametrize("every_s", [0.05, 0.15, 0.5])
def test_a_silent_link_is_stuck_and_then_closed_however_often_somebody_begins_to_watch(every_s: float) -> None:
    """Each watch sends a ping at once: a link under load is judged as one that a single caller waits on."""

    async def test() -> None:
        left, _right = trio.testing.memory_stream_pair()
        link = PeerLink(left, Multiplexer(dialler=True), B, accept=PeerStream.cancel)
        start = trio.current_time()

        async def watch_again_and_again() -> None:
            while True:
                async with link.watch():
                    await trio.sleep(every_s)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            nursery.start_soon(watch_again_and_again)
            await trio.sleep(1.9)
            assert link.stuck(trio.current_time())
            with trio.fail_after(20):
                assert await link.closed() == "silent"
            nursery.cancel_scope.cancel()
        assert 9 < trio.current_time() - start < 12

    run(test, mock_clock=True)


def test_a_link_that_is_answered_is_not_stuck_however_often_somebody_begins_to_watch() -> None:
    async def test() -> None:
        async with ends() as pair:
            for _ in range(200):
                async with pair.dialler.watch():
                    await trio.sleep(0.1)
                assert not pair.dialler.stuck(trio.current_time())
            assert pair.dialler.reason is None

    run(test, mock_clock=True)


def test_a_duplicate_connection_is_pinged_quickly_only_while_it_is_in_use() -> None:
    async def pongs_in_two_seconds(link: PeerLink) -> int:
        heard = {link.last_heard}
        for _ in range(20):
            await trio.sleep(0.1)
            heard.add(link.last_heard)
        return len(heard) - 1

    async def test() -> None:
        async with ends() as first, ends() as second, ends() as third:
            links = [first.dialler, second.dialler, third.dialler]
            for link in links:
                link.siblings = links
            watched, duplicate, newest = links
            async with watched.watch():
                await trio.sleep(0.1)
                assert [await pongs_in_two_seconds(link) for link in links] == [8, 0, 8]
                with await second.acceptor.open(Message("step")):
                    await trio.testing.wait_all_tasks_blocked()
                    assert await pongs_in_two_seconds(duplicate) == 8
                await trio.sleep(2.0)
                assert await pongs_in_two_seconds(duplicate) == 0
                newest.close("reset")
                assert await pongs_in_two_seconds(duplicate) == 9  # The reset causes one ping at once.

    run(test, mock_clock=True)


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_duplicate_connection_does_not_hide_that_its_peer_is_gone(is_reset: bool) -> None:
    async def test() -> None:
        async with trio.open_nursery() as nursery:
            paths = [Radio.pair(1e6, 0.001) for _ in range(2)]
            links = [Ends(nursery, *path, ignore).dialler for path in paths]
            for link in links:
                link.siblings = links
            duplicate, newest = links
            await trio.sleep(1.0)
            for _, far in paths:
                far.jitter_s = lambda: 1000.0
            if is_reset:
                newest.close("reset")
                await trio.sleep(2.0)
                assert duplicate.stuck(trio.current_time())
            else:
                async with newest.watch():
                    await newest.closed()
                assert duplicate.stuck(trio.current_time())
                with trio.fail_after(1.5):
                    async with duplicate.watch():
                        await duplicate.closed()
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


@pytest.mark.parametrize("watchers", [("dialler", "acceptor"), ("dialler",), ("acceptor",), ()])
def test_pings_are_piggybacked_while_both_ends_have_the_same_interval(watchers: tuple[str, ...]) -> None:
    async def test() -> None:
        async with trio.open_nursery() as nursery, contextlib.AsyncExitStack() as watches:
            near, far = Radio.pair(1e6, 0.004)
            pair = Ends(nursery, near, far, ignore)
            for end in watchers:
                await watches.enter_async_context(getattr(pair, end).watch())
            await trio.sleep(4.1)
            before = len(near.waits_s + far.waits_s)
            for _ in range(40):
                await trio.sleep(0.1)
                for end in ("dialler", "acceptor"):
                    assert trio.current_time() - getattr(pair, end).last_heard <= (0.25 if end in watchers else 2.0)
            packets = {0: 3 * 2, 1: 2 * 16 + 2 * 2, 2: 3 * 16}
            assert len(near.waits_s + far.waits_s) - before == packets[len(watchers)]
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


@pytest.mark.parametrize("rtt_s", [0.002, 0.02])
@pytest.mark.parametrize("muted", [(0,), (1,), (0, 1)])
@pytest.mark.parametrize("end", ["dialler", "acceptor"])
def test_piggybacked_pings_detect_a_failure_in_either_direction(end: str, muted: tuple[int, ...], rtt_s: float) -> None:
    async def test() -> None:
        async with trio.open_nursery() as nursery:
            path = Radio.pair(1e6, rtt_s)
            pair = Ends(nursery, *path, ignore)
            link = getattr(pair, end)
            stuck = trio.Event()
            link.when_stuck = stuck.set
            async with pair.dialler.watch(), pair.acceptor.watch():
                await trio.sleep(2.1)
                for index in muted:
                    path[index].jitter_s = lambda: 1000.0
                await stuck.wait()
                assert 0.9 < trio.current_time() - link.last_heard <= 1.0
                await link.closed()
                assert 9.9 < trio.current_time() - link.last_heard <= 10.3
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


def test_a_link_is_asked_whether_it_answers() -> None:
    """Between the pings of an idle link two seconds pass; who asks needs to know sooner."""

    async def test() -> None:
        async with ends() as pair:
            await trio.sleep(0.5)
            assert pair.dialler.answers(trio.current_time())
            await trio.sleep(0.7)
            assert pair.dialler.answers(trio.current_time())
        left, _right = trio.testing.memory_stream_pair()
        silent = PeerLink(left, Multiplexer(dialler=True), B, accept=PeerStream.cancel)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(silent.run)
            assert silent.answers(trio.current_time())
            await trio.sleep(0.7)
            assert not silent.answers(trio.current_time())
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


def test_silence_that_nobody_watched_does_not_close_a_link_when_somebody_begins_to() -> None:
    async def test() -> None:
        left, right = trio.testing.memory_stream_pair()
        link = PeerLink(left, Multiplexer(dialler=True), B, accept=PeerStream.cancel)
        peer = Multiplexer(dialler=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.run)
            await trio.sleep(15)
            async with link.watch():
                await trio.sleep(5)
                assert link.reason is None
                peer.pong(1, {})
                await right.send_all(peer.next_bytes())
                await trio.sleep(9)
                assert link.reason is None
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


def test_draining_lets_running_streams_finish_and_opens_no_more() -> None:
    go = trio.Event()

    async def slow(stream: PeerStream) -> None:
        with stream:
            await go.wait()
            await stream.send(Message("answer", {}, bytes(500_000)))
            await stream.end()

    async def test() -> None:
        async with ends(slow) as pair, trio.open_nursery() as nursery:
            stream = await pair.dialler.open(Message("ask"))
            await stream.end()
            await trio.testing.wait_all_tasks_blocked()

            async def drain() -> None:
                await pair.acceptor.drain("leaving", grace_s=20)

            nursery.start_soon(drain)
            await trio.testing.wait_all_tasks_blocked()
            assert not pair.dialler.usable
            with pytest.raises(LinkLost, match="leaving"):
                await pair.dialler.open(Message("late"))
            go.set()
            message = await stream.receive()
            assert message is not None
            assert len(message.body) == 500_000
            assert await pair.dialler.closed() == "leaving"

    run(test)


def test_a_message_that_may_not_travel_fails_its_sender_only() -> None:
    async def test() -> None:
        async with ends(echo) as pair:
            stream = await pair.dialler.open(Message("ask"))
            with pytest.raises(ValueError, match="invalid message header"):
                await stream.send(Message("bad", {"text": "x" * 1000}))
            with pytest.raises(ValueError, match="invalid message header"):
                await pair.dialler.open(Message("bad", {"text": "x" * 1000}))
            await stream.send(Message("good"))
            assert await stream.receive() == Message("ask")
            assert await stream.receive() == Message("good")

    run(test)


def test_many_streams_share_a_link() -> None:
    async def test() -> None:
        async with ends(echo, memory=False) as pair, trio.open_nursery() as nursery:

            async def one(n: int) -> None:
                with await pair.dialler.open(Message("m", {"n": n}, bytes([n]) * (n * 3000))) as stream:
                    for turn in range(5):
                        message = await stream.receive()
                        assert message is not None
                        assert message.body == bytes([n]) * (n * 3000)
                        await stream.send(Message("m", {"turn": turn}, message.body))

            for n in range(64):
                nursery.start_soon(one, n)

    run(test)


def test_a_stream_that_was_refused_and_left_does_not_keep_its_senders_data() -> None:
    """Only the garbage collector would free it, which counts objects, not the megabytes of a copy's piece."""
    seen = []

    async def refuse(stream: PeerStream) -> None:
        stream.fail(NeedRows(0))

    async def send_piece(stream: Stream) -> None:
        piece = memoryview(bytes(8))
        seen.append(weakref.ref(piece))
        await stream.receive()

    async def test() -> None:
        async with ends(refuse) as pair:
            stream = await pair.dialler.open(Message("copy"))
            with contextlib.suppress(NeedRows):
                await send_piece(stream)
            stream.cancel()
            assert seen[0]() is None

    run(test)
