"""A key rotation in a room with a released node, which knows nothing of reauthentication."""

import time

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.links.identity.mesh_key import KeyRing, save
from meshd.links.settings import PoolSettings
from tests.links.pools import NEW, OLD
from tests.released.checkout import RELEASES, code_from, rooms_with
from tests.room.open_streams import SLOW_MODEL, change_ring, open_stream
from tests.rooms import FLAGS, PATIENCE_S

pytestmark = pytest.mark.daemon


@pytest.mark.parametrize("commit", rooms_with(*RELEASES))
def test_streams_through_both_nodes_outlive_the_old_key(commit, code_of, tmp_path):
    for name in ("ours", "older"):
        save(tmp_path / name, KeyRing((OLD, NEW)))
    with LocalRoom(SLOW_MODEL, common=FLAGS) as room:
        ours = room.add("ours", "--layers", "0..15", "--mesh-key", str(tmp_path / "ours"))
        with code_from(code_of(commit)):
            older = room.add("older", "--layers", "15..30", "--mesh-key", str(tmp_path / "older"))
        room.wait(timeout_s=PATIENCE_S)
        with open_stream(ours, NEW.api_key()) as first, open_stream(older, NEW.api_key()) as second:
            for keys in ((NEW, OLD), (NEW,)):
                for node in (ours, older):
                    change_ring(tmp_path / node.name, KeyRing(keys), node)
            deadline = time.monotonic() + PoolSettings().reauthenticate_s
            while time.monotonic() < deadline:
                first.assert_running()
                second.assert_running()
        room.kill("older")  # Under some Pythons, the first release spins when its peer closes a link.
