"""What must last is written again after a full disk, and the node says meanwhile that it could not."""

import contextlib
import errno
from unittest import mock

import pytest
import trio

from meshd import system
from meshd.errors import StateError
from meshd.gossip.invites.service import InviteService
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from tests.fakes.services import FakeLog
from tests.sim.whole.asking import administer, call
from tests.sim.whole.models import flag, story
from tests.sim.whole.room_list import hosted


@contextlib.contextmanager
def full_disk():
    with mock.patch.object(system, "flush", side_effect=OSError(errno.ENOSPC, "No space left on device")):
        yield


@pytest.mark.slow
@story
async def test_the_list_a_kept_model_and_a_block_are_saved_once_there_is_room(script):
    n1, n2 = script.add(300, models=()), script.add(300, models=())
    await trio.sleep(4.0)
    await n2.kill(power=True)
    await trio.sleep(10.0)
    with full_disk():
        await administer(n1, "load", model=flag(2), room=True)
        await administer(n1, "load", model=flag(3), room=False)
        assert (await administer(n1, "device", node="n2", action="remove"))["blocked"]
        await trio.sleep(3.0)
        assert n2.node_id in n1.daemon.network.barred
        status, room = await call(n1, "/status"), await call(n1, "/mesh/room")
        for what in ("the model list", "which models it serves", "the block list"):
            assert f"cannot save {what}" in str(status["warnings"])
            assert f"cannot save {what}" in " ".join(finding["text"] for finding in room["findings"])
    await trio.sleep(2.0)
    assert "cannot save" not in str((await call(n1, "/status"))["warnings"])
    await n1.kill(power=True)
    script._start(n1)
    await script.until(lambda: hosted(n1) == {"hash:2", "hash:3"})
    assert n2.node_id in n1.daemon.network.barred


@pytest.mark.parametrize("freed", [True, False])
def test_a_revocation_outlasts_a_restart_even_if_the_disk_stays_full(tmp_path, freed):
    ring = KeyRing((MeshKey.generate(),))

    def start():
        return InviteService(None, FakeLog([]), None, state=tmp_path, ring=ring, now=trio.current_time)

    async def main():
        invites = start()
        invites.table.add(b"guest", ring.first, ask_only=True, ttl_s=3600.0, now=invites.now())
        await invites.save()
        invites.table.revoke(invites.now())
        with full_disk(), pytest.raises(StateError):
            await invites.save()
        assert "cannot save the invites" in invites.saver.warnings[0]
        if freed:
            with trio.move_on_after(0):  # the node stops at once
                await invites.saver.run()
        table = start().table
        assert (table.open(invites.now()), len(table)) == ({}, int(freed))

    trio.run(main)
