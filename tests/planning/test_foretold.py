"""What ``meshd plan``, ``run`` and ``search`` foretell is what a room then holds.

The commands read the JSON of ``/mesh/peers`` before any node has the model. Then real electors take their layers, each node's
`NodeMemory` gives out the KV, and the chain announces the context.
"""

import json
from collections import Counter
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from meshd.api.admin.model_search import needs
from meshd.chain.context import best_route
from meshd.cli import run
from meshd.cli.measuring import plan as plan_command
from meshd.cli.measuring import plan_devices
from meshd.cli.models import run_model, too_large
from meshd.cli.models.choices import choice
from meshd.config import Config
from meshd.directory import Directory, Member
from meshd.errors import DoesNotFit, LocalError
from meshd.hosting.replica.placement import Placement
from meshd.hosting.replica.replica import NodeMemory
from meshd.hosting.reports.views import peers_document
from meshd.hosting.room_list.expected_context import ExpectedContexts
from meshd.hosting.sized_model import SizedModel
from meshd.models.sizes.kv_budget import tokens_held
from meshd.models.storage.store import LocalModel
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from meshd.planning.verdict import FitsFromDisk, judge
from meshd.status.documents import to_json
from meshd.vocabulary import MB, Capability, Health
from tests.fakes.adverts import advert_with
from tests.planning.generated import generated_room
from tests.planning.specs import advert, spec
from tests.sim import election_room

URL = "http://127.0.0.1:1"
SETTINGS = ElectionSettings()
AMPLE_MB = 1 << 20


class Commands:
    """The commands, as they ask another device's node about a room of idle nodes."""

    def __init__(self, monkeypatch, capsys, state):
        self._capsys = capsys
        self._state = state
        self.documents = {"/mesh/models": {"models": []}}
        client = Mock(get=self.documents.get, __enter__=lambda self: self, __exit__=lambda *_: None)
        for module in (plan_devices, run_model):
            monkeypatch.setattr(module, "reach", lambda *_: client)
        monkeypatch.setattr(plan_command, "_local", lambda *_, **__: self.model.local)
        monkeypatch.setattr(plan_devices.ThisDevice, "ram_mb_per_s", 0)
        self.launch = run_model.Launch(Mock(enter_context=lambda client: client), state, [URL], [])

    def see(self, adverts, model_spec, stride=1):
        self.model = SizedModel.of(LocalModel(model_spec, Path("stored"), stride=stride))
        self.members = [
            Member(
                replace(each, offers=(), capability=replace(each.capability, disk_mb=None)),
                health=Health(disk_free_mb=each.capability.disk_mb or AMPLE_MB),
            )
            for each in adverts
        ]
        self.documents["/mesh/peers"] = to_json(peers_document(directory_of(self.members)))

    def plan(self, *, fits):
        with nullcontext() if fits else pytest.raises(LocalError, match="are missing"):
            plan_command.plan(Mock(), ["m"], draft="off", url=[URL], state=self._state, as_json=True)
        return json.loads(self._capsys.readouterr().out)

    def offer(self):
        return choice(self.launch.resources(), "m", self.model)

    def typed(self, *words, status=0):
        assert run([*words, "--url", URL, "--state-dir", str(self._state)]) == status
        return self._capsys.readouterr()


@pytest.fixture
def commands(monkeypatch, capsys, tmp_path):
    return Commands(monkeypatch, capsys, tmp_path)


def directory_of(members):
    return Directory(members[0].node_id, {member.node_id: member for member in members})


def started(seed):
    """Return a simulated room whose nodes have just been given the generated room's first model."""
    generated = generated_room(seed)
    model = generated.models[0]
    room = election_room.Room(model.spec, seed=seed, settings=replace(SETTINGS, stride=model.stride), load_s=1.0)
    sites = {}
    for number, each in enumerate(generated.adverts, 1):
        node = room.join(number, 0)
        node.advert = replace(
            advert_with(node.advert, digest=model.spec.digest),
            capability=replace(each.capability, layer_ms_1=0.0),
            site=each.site and sites.setdefault(each.site, node.advert.node_id),
        )
    return room


def announced_context(room, footprint):
    members = []
    for node in room.alive():
        if node.serving is not None:
            placement = Placement(node.advert.capability.capacity_mb)
            replica = Mock(footprint=footprint, placement=placement, in_memory=[node.serving])
            with NodeMemory(Config()).shared_with(replica):
                tokens = tokens_held(room.spec, node.serving, *replica.resize.call_args.args)
            members.append(Member(advert_with(node.advert, kv_tokens=tokens)))
    return best_route(directory_of(members), room.spec)[0] if members else 0


@pytest.mark.slow
def test_200_rooms_hold_what_was_foretold(commands):
    causes = Counter()
    for seed in range(200):
        room = started(seed)
        commands.see([node.advert for node in room.alive()], room.spec, room.settings.stride)
        footprint = commands.model.sizes
        room.run(45.0)
        assert room.at_rest(), seed
        context = announced_context(room, footprint)

        planned = commands.plan(fits=room.covered())
        assert commands.offer().runs == room.covered(), seed
        at_node = Room.of_members(commands.members, SETTINGS)
        cause = needs(at_node, footprint)["cause"]
        assert (cause is None) == room.covered(), seed
        causes[cause] += 1
        pulled = ExpectedContexts()
        pulled.replan([footprint], [], {room.spec.digest: at_node}.get)
        assert pulled.tokens.get(room.spec.digest, 0) == planned["context_length"], seed

        held = {node.advert.name: node.serving and node.serving.json() for node in room.alive()}
        assert {row["name"]: row["layers"] for row in planned["nodes"]} == held, seed
        assert planned["context_length"] == context, seed
    assert min(causes[cause] for cause in (None, "memory", "disk", "uncut")) >= 10


LARGE = replace(spec((100.0,) * 30, embed_mb=50, head_mb=50, tied=False), dtype="Q4_K")  # 3,100 MB


def two_devices(capacity_mb, disk_mb=None):
    return [replace(advert(n, 0), capability=Capability(capacity_mb=capacity_mb, disk_mb=disk_mb)) for n in (1, 2)]


def searched(commands, name):
    return next(row["fits"] for row in json.loads(commands.typed("search", "--json").out) if row["name"] == name)


def test_small_disks_are_named_as_the_cause(commands, capsys):
    commands.see(two_devices(4000, 1000), LARGE)
    assert "layers 9..21 are missing: 1100 MB short of disk space" in commands.typed("plan", "m", status=1).err
    assert commands.offer().fits == "1.1 GB short of disk space"
    assert searched(commands, "qwen3-8b").endswith("GB short of disk space")
    commands.launch._accept("m", True, 3100 * MB)
    assert "may be 1.1 GB short of disk space" in capsys.readouterr().err


def test_a_node_that_serves_the_model_is_judged_by_its_own_limit_and_not_by_its_free_disk(commands):
    commands.see(two_devices(4000), LARGE)
    for disk_mb, fits in ((None, "this device"), (1000, "1.1 GB short of disk space")):
        members = [Member(each, health=Health(disk_free_mb=5)) for each in two_devices(4000, disk_mb)]
        commands.documents["/mesh/peers"] = to_json(peers_document(directory_of(members)))
        assert commands.offer().fits == fits
        assert Room.of_members(members, SETTINGS, LARGE.digest) == commands.launch.resources().room(commands.model)


def test_a_model_that_cannot_be_cut_is_not_offered_to_two_smaller_devices(commands):
    commands.see(two_devices(2500), LARGE, stride=30)
    assert "1100 MB short on one device (cannot be cut)" in commands.typed("plan", "m", status=1).err
    assert commands.offer().fits == "1.1 GB short on one device (cannot be cut)"
    assert searched(commands, "gemma3n:e2b").endswith("(cannot be cut)")
    assert searched(commands, "qwen3-4b") == "the room"
    with pytest.raises(
        DoesNotFit, match=r"cannot be sharded \(split across devices\), and the largest device is 1\.1 GB short"
    ):
        commands.launch._accept("gemma3n:e2b", True, 3100 * MB)


def test_a_plan_says_that_an_older_node_reports_no_disks(commands):
    commands.see(two_devices(4000, 1000), LARGE)
    document = commands.documents["/mesh/peers"]
    for peer in (document["self"], *document["peers"]):
        del peer["status"]["disk_free_mb"], peer["gpus"], peer["ram_mb_per_s"], peer["site"], peer["models"]
    assert "free disk space is not reported, so it is assumed to be enough: n1, n2" in commands.typed("plan", "m").err


@pytest.mark.parametrize(("disk_mb", "from_disk"), [(None, True), (2000, True), (1400, False)])
def test_the_disk_is_offered_only_where_it_has_space_for_the_rest(commands, disk_mb, from_disk):
    commands.see(two_devices(1500, disk_mb), LARGE)
    room = commands.launch.resources().room()
    for model in (commands.model, SizedModel.estimated("m", 3100 * MB, "llama")):
        verdict = judge(room, model.sizes)
        assert (verdict.words(), isinstance(verdict, FitsFromDisk)) == ("700 MB short", from_disk)


def test_a_node_that_is_blocked_counts_for_no_command(commands):
    commands.see(two_devices(2500), LARGE)
    commands.documents["/mesh/peers"]["peers"][0]["blocked"] = True
    assert "n2 is not used: it is on the block list" in commands.typed("plan", "m", status=1).err
    assert "2.0 GB in the room. n2 is not used" in commands.typed("search").out
    assert not commands.offer().runs


def test_a_gap_that_only_a_move_closes_is_no_shortage(commands):
    heavy_ends = spec((100.0,) * 16, embed_mb=500, head_mb=700, tied=False)
    room = election_room.Room(heavy_ends, seed=0, settings=SETTINGS, load_s=1.0)
    commands.see([room.join(1, 900).advert, room.join(2, 2800).advert], heavy_ends)
    room.run(45.0)
    foretold = {row["name"]: row["layers"] for row in commands.plan(fits=True)["nodes"]}
    assert foretold == {node.advert.name: node.serving.json() for node in room.alive()}


def test_a_download_that_has_filled_the_disk_may_still_go_on_to_run_from_there(commands, monkeypatch):
    monkeypatch.setattr(too_large, "folder_speed", lambda _: 2e9)
    commands.see(two_devices(1500, 500), LARGE)
    commands.launch._may_offer_disk = True
    with pytest.raises(DoesNotFit, match="With --from-disk"):
        commands.launch._accept("m", True, 3100 * MB)
