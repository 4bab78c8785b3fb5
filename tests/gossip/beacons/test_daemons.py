"""Real daemons that know of each other by beacon alone."""

import httpx
import pytest

from meshd.cli.local_room import LocalRoom
from meshd.gossip.beacons.messages import Beacon, BeaconCodec, line_of
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from meshd.vocabulary import LayerRange
from tests.rooms import FLAGS, HALVES, MODEL, PATIENCE_S, noise, until

pytestmark = pytest.mark.daemon


def test_nodes_meet_by_beacon_and_follow_a_new_key(tmp_path):
    air, key, old, new = tmp_path / "air", tmp_path / "key", MeshKey.generate(), MeshKey.generate()
    save(key, KeyRing((old,)))
    with LocalRoom(MODEL, common=[*FLAGS, "--beacon", str(air), "--mesh-key", str(key)]) as room:
        n1, _ = (room.add(f"n{i}", "--layers", layers, join=False) for i, layers in enumerate(HALVES, 1))
        room.wait(nodes=2, timeout_s=PATIENCE_S)
        save(key, KeyRing((old, new)))
        until(lambda: any(event["ev"] == "key" for event in n1.events()), "the new key")
        with air.open("a", encoding="ascii") as file:
            for ring in (None, KeyRing((new,))):
                print(line_of(BeaconCodec(ring).seal(Beacon("0badcafe", None, LayerRange(3, 9), 1))), file=file)
        with room.client("n1") as client:
            state = "on, 2 heard; not reached: 0badcafe at an unknown address (layers 3..9)"
            until(lambda: client.get("/status")["beacon"] == state, state)
            assert client.get("/status")["counters"]["rejected_beacons"] == 1
        metrics = httpx.get(f"{n1.url}/metrics", trust_env=False).text
        assert 'meshd_beacons_rejected_total{reason="forged"} 1.0' in metrics
        assert not noise(room, "n1")
