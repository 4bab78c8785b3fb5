"""The room's ``.local`` name, as Avahi and the SDKs on another device see it. The benchmark `room_address` times it."""

import shutil
import subprocess

import pytest

from meshd.links.identity.mesh_key import MeshKey
from meshd.node.room_address.service import SETTLE_S
from tests.environment import ROOT
from tests.released.checkout import SEVENTH_RELEASE, export
from tests.room.address_lan import Lan, lacking
from tests.rooms import until

pytestmark = [pytest.mark.daemon, pytest.mark.netns, pytest.mark.skipif(bool(lacking()), reason=lacking() or "has all")]


@pytest.mark.parametrize("flags", [(), ("--tls", "auto")], ids=["http", "https"])
def test_an_app_outlives_the_node_behind_the_name(flags):
    with Lan(2) as lan:
        for host in (0, 1):
            lan.add(host, *flags)
        url = lan.url(0, 1)
        assert url.startswith("https://meshd-" if flags else "http://meshd-")
        lan.admitted(0, 1)
        for sdk, power in (("openai", not flags), ("ollama", bool(flags))):
            responder = lan.settled(url, (0, 1))
            lan.begin(sdk, url, 0, 1)
            with lan.failed(responder, power=power):
                cached = lan.retry(sdk, url)
                assert sdk == "ollama" or cached >= 0.95
            lan.admitted(0, 1)
            assert lan.url(0, 1) == url
            assert lan.settled(url, (0, 1)) != responder


def test_the_name_leads_to_its_own_room_through_a_partition_and_a_rotation(tmp_path):
    old, new = MeshKey.generate(), MeshKey.generate()
    released = export(SEVENTH_RELEASE, tmp_path)
    with Lan(5) as lan:
        lan.use_key(old)
        for host in (0, 1):
            lan.add(host)
        lan.add(2, through=["env", f"--chdir={released}", f"PYTHONPATH={released}"])
        lan.add(3, key=(stranger := MeshKey.generate()))
        url = lan.url(0, 1)
        lan.use_key(stranger)
        other_url = lan.url(3)
        lan.use_key(old)
        assert other_url != url
        assert lan.settled(other_url, (3,)) == 3
        lan.settled(url, (0, 1))

        lan.lab.part([0], [1, 2])
        until(lambda: {0, 1} <= set(lan.responders()), "both sides answer")
        assert lan.resolve(url) in (0, 1)
        lan.lab.heal()
        left_behind = lan.settled(url, (0, 1))

        # The node that answers misses a rotation, and returns with the old key beside a device that has only the new one.
        stays = 1 - left_behind
        with lan.failed(left_behind, power=True):
            for keys in ((old, new), (new, old), (new,)):
                lan.use_key(keys[0])
                lan.set_keys(stays, *keys)
                ids = [key.mesh_id() for key in keys]
                until(lambda ids=ids: lan.status(stays).get("mesh_ids") == ids, "the node has its keys")
            lan.add(4)
            assert lan.url(stays, 4) == url
        lan.use_key(old)
        until(lambda: lan.status(left_behind).get("uptime_s", 0) > 2 * SETTLE_S, "the node has looked for its room")
        assert lan.settled(url, (0, 1, 4)) in (stays, 4)


@pytest.mark.skipif(not shutil.which("keepalived"), reason="keepalived is not installed")
def test_the_keepalived_recipe_moves_an_address_to_a_live_node(tmp_path):
    with Lan(2) as lan:
        address = lan.lab.address(199)
        recipe = tmp_path / "keepalived.conf"
        recipe.write_text((ROOT / "deploy/keepalived.conf").read_text().replace("192.168.1.200", address))
        for host in (0, 1):
            lan.add(host, "--no-mdns", "--join", lan.lab.address(1 - host), "--tls", "auto", "--http", "0.0.0.0:8090")
            pid_files = "--pid", tmp_path / f"{host}.pid", "--vrrp_pid", tmp_path / f"{host}-vrrp.pid"
            command = lan.lab.words(host, ["keepalived", "--dont-fork", "--vrrp", "--use-file", recipe, *pid_files])
            lan.callback(lan.enter_context(subprocess.Popen(command)).terminate)

        def holder():
            holders = [host for host in (0, 1) if address in lan.lab.run(host, ["ip", "address"]).stdout]
            return len(holders) == 1 and holders

        lan.admitted(0, 1)
        assert lan.status(0)["room_url"] is None
        for power in (True, False):
            lan.begin("openai", f"https://{address}:8090", 0, 1)
            with lan.failed(until(holder, "one node has the address")[0], power=power):
                assert lan.retry("openai", f"https://{address}:8090") >= 0.95
            lan.admitted(0, 1)
