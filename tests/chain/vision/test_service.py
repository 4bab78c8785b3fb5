"""An entry and the nodes that encode for it, over links in memory and on a clock that jumps."""

from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from types import SimpleNamespace

import pytest
import trio

from meshd.chain.steps import tenant_key
from meshd.chain.vision.decoder import NEEDS_MEMORY
from meshd.chain.vision.service import SILENCE_TIMEOUT_S, VisionService, encoders
from meshd.directory import Directory
from meshd.errors import Busy, CallerError, EngineFailed, ModelRefused, StageUnavailable, UnsupportedParameter
from meshd.inference.images import PictureLayout, PictureSpan
from meshd.inference.served import ServedModel
from meshd.inference.text import messages as wire
from meshd.memory_ledger import LEDGER, MemoryLedger
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import MB, LayerRange, Loading
from tests.api.rig import SPEC, member
from tests.chain.room import node_id, run
from tests.fakes.links import FakeNet
from tests.fakes.services import FakeLog, FakeRoster

pytestmark = pytest.mark.usefixtures("inline_threads")  # the clock would jump while a thread hashes

ENCODE_S = 100.0
ROWS = bytes(4 * SPEC.hidden_size)


class Node(VisionService):
    """Its processes are fakes."""

    encoded, fault = 0, None

    async def _call(self, _module, _arguments, request, _shape, _limit_s):
        if isinstance(request, wire.DecodePicture):
            return wire.Pixels(1, 1, request.data)
        if self.fault:
            raise self.fault
        with trio.CancelScope(shield=True):
            await trio.sleep(ENCODE_S * request.rows)
        self.encoded += request.rows
        return wire.Projected(PictureLayout((0,), (PictureSpan(0, 1),)), ROWS * request.rows)


@asynccontextmanager
async def two_encoders():
    """Gives the net, an entry, and the encoders in the order in which they are asked for ``b"cat"``."""
    ids, net, nodes = [node_id(number) for number in (1, 2, 3)], FakeNet(), {}
    members = [member(each, each[-2:], (0, 30), projector="p") for each in ids[1:]]
    async with trio.open_nursery() as nursery:

        async def serve(service, links):
            async for peer, first, stream in links.inbound():
                nursery.start_soon(answer, service, peer, first, stream)

        async def answer(service, peer, first, stream):
            try:
                await service.serve(peer, first, stream)
            except Exception as error:  # noqa: BLE001  # as the daemon does
                stream.fail(error)

        for each in ids:
            directory, links = Directory(each).replace(members), net.join(each)
            engine = SimpleNamespace(info=SimpleNamespace(layers=LayerRange(0, 30)))
            served = ServedModel(LocalModel(SPEC), engine=engine, projector="p")
            roster = FakeRoster(each, lambda directory=directory: directory)
            nodes[each] = Node(roster, FakeLog([]), links, served=served, threads=1, keep_s=3600, log_line=print)
            nursery.start_soon(nodes[each].run)
            nursery.start_soon(serve, nodes[each], links)
        await trio.sleep(1)
        picture = await nodes[ids[0]].describe("tenant", b"cat")
        order = list(encoders(directory, SPEC.digest, picture.sha256))
        yield SimpleNamespace(
            net=net, entry=nodes[ids[0]], picture=picture, ids=order, nodes=[nodes[each] for each in order]
        )
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_the_next_node_takes_over_from_one_that_is_lost_while_it_encodes(fault):
    async def test():
        async with two_encoders() as room, trio.open_nursery() as nursery:

            async def strike():
                await trio.sleep(10)
                getattr(room.net, fault)(room.ids[0])

            nursery.start_soon(strike)
            with trio.fail_after(10 + SILENCE_TIMEOUT_S + 1 + ENCODE_S):
                assert await room.entry.rows(room.picture) == ROWS
            assert room.nodes[1].encoded == 1

    run(test)


@pytest.mark.parametrize(("load_s", "is_answered"), [(40, True), (500, False)])
def test_an_image_waits_for_a_reload_of_the_first_layer_until_that_stalls(load_s, is_answered):
    async def test():
        async with two_encoders() as room:
            whole, began = room.entry._roster.directory, trio.current_time()
            loading = member(room.ids[0], "loading", None, loading=Loading(LayerRange(0, 30), "loading", 0.5))
            reloading = Directory(whole.self_id).replace([loading])
            room.entry._roster = FakeRoster(
                whole.self_id, lambda: whole if trio.current_time() > began + load_s else reloading
            )
            with nullcontext() if is_answered else pytest.raises(StageUnavailable):
                assert await room.entry.rows(await room.entry.describe("tenant", b"dog")) == ROWS

    run(test)


def test_work_that_has_begun_serves_a_retry_and_other_entries():
    async def test():
        async with two_encoders() as room:
            with trio.move_on_after(ENCODE_S / 2):
                await room.entry.rows(room.picture)
            assert await room.entry.rows(room.picture) == await room.nodes[1].rows(room.picture) == ROWS
            assert [node.encoded for node in room.nodes] == [1, 0]
            await room.entry.rows(replace(room.picture, tenant="another"))
            assert [node.encoded for node in room.nodes] == [2, 0]

    run(test)


@pytest.mark.parametrize(
    ("fault", "error"),
    [(ModelRefused("built without libmtmd"), UnsupportedParameter), (EngineFailed("it died"), StageUnavailable)],
)
def test_the_error_has_the_reason_of_every_node(fault, error):
    async def test():
        async with two_encoders() as room:
            for node in room.nodes:
                node.fault = fault
            with pytest.raises(error, match=f"{fault.message}; .*{fault.message}"):
                await room.entry.rows(room.picture)

    run(test)


@pytest.mark.slow
def test_the_owners_picture_waits_for_one_of_a_guests_flood():
    async def test():
        async with two_encoders() as room, trio.open_nursery() as nursery:

            async def see(tenant, data):
                await room.entry.rows(await room.entry.describe(tenant_key(tenant), data))

            async def as_guest(data):
                with suppress(Busy):
                    await see("guest", data)

            for at in range(60):
                nursery.start_soon(as_guest, b"%d" % at)
            await trio.sleep(10)
            with trio.fail_after(2 * ENCODE_S):
                await see("", b"dog")
            nursery.cancel_scope.cancel()

    run(test)


def test_the_decoder_gets_more_memory_until_the_machine_has_none_left():
    async def test():
        LEDGER.set(MemoryLedger())
        LEDGER.get().measured(300 * MB)
        async with two_encoders() as room:
            given = []

            async def too_large(_module, _arguments, request, *_):
                given.append(request.memory_bytes // MB)
                raise CallerError("too large", param=NEEDS_MEMORY)

            for node in room.nodes:
                node._call = too_large
            with pytest.raises(CallerError, match="too large"):
                await room.entry.describe("tenant", b"whale")
            assert given == [64, 128, 256, 300]

    run(test)
