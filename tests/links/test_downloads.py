"""A long download over a link: in wide frames, and at a pace that leaves the network's queue short."""

import random
from contextlib import suppress

import pytest
import trio

from meshd.errors import MeshdError
from meshd.links.flow_control import MAX_IN_FLIGHT_BYTES, MIN_IN_FLIGHT_BYTES
from meshd.links.interface import Message
from meshd.links.multiplex import Multiplexer
from meshd.models.sharing.messages import LARGE_PIECE_BYTES, FilePiece
from meshd.models.sharing.server import MAX_STREAMS, ShareServer
from meshd.models.sharing.transfer import stalled
from meshd.vocabulary import MB
from tests.links.link_pair import Ends, Radio, run


@pytest.mark.parametrize("seed", range(4))
def test_wide_frames_arrive_whole_however_the_reads_and_the_credit_cut_them(seed):
    rng = random.Random(seed)
    bodies = [rng.randbytes(size) for size in (65_537, 0, 3 * MB + 1, 5, 512 << 10)]
    sender, receiver = Multiplexer(dialler=True), Multiplexer(dialler=False)
    sender.widen()
    stream = sender.open(Message("x", {}, bodies[0]))
    for body in bodies[1:]:
        sender.send(stream, Message("x", {}, body))
    came = []
    while wire := sender.next_bytes():
        while wire:
            size = rng.choice([1, 8, 1000, 70_000, 300_000])
            for event in receiver.receive_untrusted(wire[:size]):
                came.append(event.inbound.message.body)
                receiver.consumed(stream, event.inbound)
            wire = wire[size:]
        receiver.limit(stream, rng.choice([MIN_IN_FLIGHT_BYTES, 200_001, MAX_IN_FLIGHT_BYTES]))
        sender.receive_untrusted(receiver.next_bytes())
    assert came == bodies
    assert all(type(body) is bytes for body in came)


@pytest.mark.parametrize("wide", [False, True])
@pytest.mark.parametrize(
    ("mb_per_s", "rtt_s", "longest_wait_s"), [(1.0, 0.005, 0.16), (4.0, 0.005, 0.07), (4.0, 0.08, 0.3)]
)
def test_a_download_fills_a_slow_path_but_not_its_queue(mb_per_s, rtt_s, longest_wait_s, wide):
    async def give(stream):
        for _ in range(12):
            await stream.send(Message("piece", {}, bytes(MB)))

    async def test():
        near, far = Radio.pair(mb_per_s * MB, rtt_s)
        async with trio.open_nursery() as nursery:
            ends = Ends(nursery, near, far, give)
            if wide:
                ends.acceptor.mux.widen()
            stream = await ends.dialler.open(Message("ask"))
            await stream.end()
            for _ in range(4):
                await stream.receive()
            far.waits_s.clear()
            began = trio.current_time()
            for _ in range(8):
                await stream.receive()
            assert 8 / (trio.current_time() - began) > 0.95 * mb_per_s
            assert max(far.waits_s) < longest_wait_s
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


@pytest.mark.slow
@pytest.mark.parametrize("busy_end", ["dialler", "acceptor"])
def test_a_background_transfer_yields_only_while_one_end_serves_a_request(busy_end):
    bytes_per_s = 625_000
    piece = Message("piece", {}, random.Random(1).randbytes(bytes_per_s // 4))

    async def give(stream):
        stream.deprioritise()
        while True:
            await stream.send(piece)

    async def utilisation(stream):
        began = trio.current_time()
        for _ in range(8):
            assert await stream.receive() == piece
        return 2 / (trio.current_time() - began)

    async def test():
        near, far = Radio.pair(bytes_per_s, 0.001)
        async with trio.open_nursery() as nursery:
            ends = Ends(nursery, near, far, give)
            ends.acceptor.mux.widen()
            ends.busy.add(busy_end)
            stream = await ends.dialler.open(Message("ask"))
            await stream.end()
            assert await utilisation(stream) > 0.65
            assert max(far.waits_s) < 0.005
            ends.busy.clear()
            await utilisation(stream)
            assert await utilisation(stream) > 0.95
            ends.busy.add(busy_end)
            await utilisation(stream)
            far.waits_s.clear()
            await utilisation(stream)
            assert max(far.waits_s) < 0.005
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)


@pytest.mark.parametrize(("streams", "link_age_s"), [(1, 0.0), (1, 1.5), (MAX_STREAMS, 1.5)])
def test_weights_at_the_lowest_pace_do_not_count_as_stalled(streams, link_age_s):
    weights = random.Random(1).randbytes(LARGE_PIECE_BYTES)

    async def give(stream):
        with suppress(MeshdError):
            await ShareServer(None, tuple)._give(stream, 0, 0, weights)

    async def fetch(link):
        stream = await link.open(Message("ask"))
        await stream.end()
        received = b""
        for _ in range(2):
            with stalled():
                piece = FilePiece.read_untrusted(await stream.receive())
            assert piece.at == len(received)
            received += piece.data
        assert weights.startswith(received)

    async def test():
        async with trio.open_nursery() as nursery:
            ends = Ends(nursery, *Radio.pair(80_000, 0.005), give)
            ends.busy.add("dialler")
            await trio.sleep(link_age_s)
            async with trio.open_nursery() as fetches:
                for _ in range(streams):
                    fetches.start_soon(fetch, ends.dialler)
            nursery.cancel_scope.cancel()

    run(test, mock_clock=True)
