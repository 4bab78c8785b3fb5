"""Both kinds of unit under a real systemd do what docs/devices.md says. The tests are one story, and run in order."""

import json
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshd import __version__
from meshd.install.wheel import file_name
from tests import rooms
from tests.devices.machines.devices import PATIENCE_S
from tests.devices.machines.server import OWNER, Server
from tests.devices.room import room_of
from tests.devices.supplies import package_index
from tests.devices.supplies.cache import run
from tests.install.upgrade import builds
from tests.released.checkout import THIRD_RELEASE

MODELS = "100% of $HOME's models"


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    """The server ``system`` has a system unit, and ``user`` one of its owner's."""
    with room_of([Server("system"), Server("user")], tmp_path_factory.mktemp("room")) as room:
        system, user = room.devices
        system.configure(models_dir=f"/mnt/disk/{MODELS}")
        room.join("--allow-upgrades")
        for server in room.devices:
            room.proven(server)
        system.sudo(*system.program, "service", "install")
        user.meshd("service", "install", "--user")
        user.sudo("loginctl", "enable-linger", OWNER)
        yield room


@pytest.fixture(params=[0, 1], ids=["system", "user"])
def server(request, room):
    return room.devices[request.param]


def scope(server):
    return ["--user"] if server.name == "user" else []


def unit(server, fact):
    return server.run("systemctl", *scope(server), "show", "meshd", "--value", f"--property={fact}").strip()


def node_pid(server):
    return (server.state / "lock").read_text().strip()


def serves_as_unit(room, server):
    """The unit's process is the node, and computes."""

    def is_known():
        own = room.peer(server, at=server)
        return own and own["epoch"] == room.peer(server).get("epoch")

    rooms.until(lambda: unit(server, "ActiveState") == "active" and is_known(), "the room knows this run", PATIENCE_S)
    assert unit(server, "MainPID") == node_pid(server)
    assert room.answer(server).final["route"][-1]["name"] == server.name


def is_released(room, server):
    with room.client(server) as client:
        return client.get("/status")["version"] != __version__


def test_units_of_the_third_release_are_upgraded_under_streams(tmp_path):
    """It has a room of its own, so it comes before the story."""
    checkout = package_index.release(THIRD_RELEASE)
    (wheel,) = (checkout / "dist").glob("*.whl")
    system, user = servers = [Server("system"), Server("user")]
    for server in servers:
        server.wheels = [*server.wheels, *package_index.wheels("x86_64", checkout)]
    upgraded = threading.Event()

    def ask(entry):
        answers = 0
        with room.client(entry) as client:
            while not upgraded.is_set():
                assert rooms.streamed(client).tokens == rooms.expected(rooms.PROMPT, 64)
                answers += 1
        return answers

    with room_of(servers, tmp_path, model=rooms.MODEL) as room:
        for server in servers:
            shutil.copy(wheel, server.other_disk)
            installer = "python3", f"/mnt/disk/{wheel.name}/meshd/install", "--engine", "none"
            server.run("env", f"PIP_INDEX_URL={server.index}", *installer)  # it does not read pip's settings
            invite = json.loads(room.inviter.meshd("invite", "--json"))
            server.meshd("join", invite["link"], "--allow-upgrades")
        system.sudo(*system.program, "service", "install")
        user.meshd("service", "install", "--user")
        user.sudo("loginctl", "enable-linger", OWNER)
        for server in servers:
            serves_as_unit(room, server)
            assert is_released(room, server)

        with ThreadPoolExecutor() as pool:
            clients = [pool.submit(ask, entry) for entry in (room.inviter, system, user)]
            try:
                assert "2 upgraded now" in room.inviter.meshd("upgrade", "--room")
            finally:
                upgraded.set()
        answers = [client.result() for client in clients]
        print(f"answers during the upgrade: {answers}")
        assert all(answers)

        for server in servers:
            serves_as_unit(room, server)
            assert not is_released(room, server)


def test_the_unit_takes_the_place_of_the_invited_node(room, server):
    serves_as_unit(room, server)
    assert json.loads(server.meshd("service", "status", *scope(server), "--json"))["running"]


def test_a_stopped_node_stays_stopped_until_it_is_restarted(room, server):
    def as_allowed(command):
        if server.name == "user":
            return server.meshd(command)
        before = unit(server, "MainPID")
        status, said = server.attempt(*server.program, command)
        assert (status, f"`sudo systemctl {command} meshd`" in said) == (1, True), said
        assert unit(server, "MainPID") == before
        return server.sudo(*server.program, command)

    assert "stopped this device's node" in as_allowed("stop")
    assert unit(server, "ActiveState") == "inactive"
    as_allowed("restart")
    serves_as_unit(room, server)


def test_the_owner_restarts_a_running_node(room, server):
    epoch = room.peer(server)["epoch"]
    server.meshd("restart")
    serves_as_unit(room, server)
    assert room.peer(server)["epoch"] > epoch


@pytest.mark.parametrize("signal", ["KILL", "STOP"])
def test_a_node_that_dies_or_hangs_is_replaced(room, server, signal):
    before = node_pid(server)
    server.run("sh", "-c", f"kill -{signal} {before}")
    rooms.until(lambda: node_pid(server) not in ("", before), "systemd starts another", PATIENCE_S)
    serves_as_unit(room, server)


def test_it_returns_after_a_reboot_without_a_login(room, server):
    epoch = room.peer(server)["epoch"]
    server.reboot()
    rooms.until(lambda: room.peer(server)["epoch"] > epoch, "it is back", PATIENCE_S)
    serves_as_unit(room, server)


def test_the_system_unit_fetches_layers_to_another_disk(room):
    system = room.devices[0]
    system.sudo("systemctl", "stop", "meshd")
    system.configure(models_dir=f"/mnt/disk/more/{MODELS}")
    assert "warning" not in system.sudo(*system.program, "service", "install")
    serves_as_unit(room, system)
    assert list((system.other_disk / "more" / MODELS).rglob("layer-00028.*"))
    assert not (system.state / "models").exists()


@pytest.mark.parametrize(("first", "version"), [(0, "90.0.0"), (1, "91.0.0")], ids=["system", "user"])
def test_one_device_is_upgraded_and_upgrades_the_other(room, first, version, tmp_path):
    server = room.devices[first]
    wheel = file_name("meshd", version)
    pack = "import sys, meshd.install.wheel as w; open(sys.argv[1], 'wb').write(w.own_wheel())"
    run(sys.executable, "-c", pack, server.other_disk / wheel, cwd=builds.copy(tmp_path, version))
    server.run("python3", f"/mnt/disk/{wheel}/meshd/install")
    assert "2 upgraded now" in server.meshd("upgrade", "--room")
    for each in room.devices:
        serves_as_unit(room, each)
        assert room.peer(each)["version"] == version


def test_the_upgrade_outlasts_a_power_cut(room, server):
    before = room.peer(server)
    server.power_off()
    server.power_on()
    rooms.until(lambda: room.peer(server)["epoch"] > before["epoch"], "it is back", PATIENCE_S)
    serves_as_unit(room, server)
    assert room.peer(server)["version"] == before["version"]


def test_uninstalling_ends_the_node_and_keeps_its_state(server):
    if server.name == "user":
        server.meshd("service", "uninstall", "--user")
    else:
        server.sudo(*server.program, "service", "uninstall")
    assert (unit(server, "LoadState"), unit(server, "ActiveState")) == ("not-found", "inactive")
    assert (server.state / "mesh.key").exists()
