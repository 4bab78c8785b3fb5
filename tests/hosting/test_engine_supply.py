"""What a running node takes from a neighbour that sends whatever it likes."""

import hashlib
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshd.config import Config
from meshd.errors import BadFrame
from meshd.hosting.engine_supply import ArchiveWanted, EngineSupply, forbidden
from meshd.inference.engines import ENGINES
from meshd.install import engines, llama
from meshd.links.interface import Message
from tests.install.mirror import keep_engines_in

PINNED = hashlib.sha256(b"the archive").hexdigest()


class Neighbour:
    """Its link and its stream. After its pieces it ends the stream, unless it freezes."""

    is_alive = True

    def __init__(self, *pieces, freezes=False):
        self.node_id, self.pieces, self.freezes = self, list(pieces), freezes

    async def open(self, _message, bulk):
        return self

    async def receive(self):
        if self.freezes and not self.pieces:
            await trio.sleep_forever()
        return Message("engine.piece", {}, self.pieces.pop(0)) if self.pieces else None

    def cancel(self):
        pass


def supply(*peers):
    async def get(peer):
        return peer

    roster = SimpleNamespace(directory=SimpleNamespace(peers=peers, label=lambda _: "n"))
    log, config = SimpleNamespace(emit=lambda *_, **__: None), Config(llama_archive=f"a#sha256={PINNED}")
    return EngineSupply(roster, log, SimpleNamespace(get=get), config=config, models=list)


def test_only_bytes_with_the_pinned_hash_are_kept(tmp_path, monkeypatch):
    keep_engines_in(tmp_path, monkeypatch)
    monkeypatch.setattr("meshd.hosting.engine_supply.PIECE_TIMEOUT_S", 0.2)
    bad = Neighbour(b"its own code"), Neighbour(b"the "), Neighbour(b"the ", freezes=True), Neighbour(b"", b"")
    trio.run(supply(*bad).fetch_archive)
    assert not any(llama.downloads().folder.iterdir())
    trio.run(supply(Neighbour(b"the archive", b"!"), Neighbour(b"the ", b"archive")).fetch_archive)
    assert llama.downloads().find(PINNED).read_bytes() == b"the archive"


def test_a_neighbour_can_name_nothing_but_a_hash():
    with pytest.raises(BadFrame):
        trio.run(supply().serve, "n", ArchiveWanted("../../mesh.key").message(), None)


def test_a_node_knows_that_an_invites_line_is_installing_its_engine(tmp_path, monkeypatch):
    keep_engines_in(tmp_path, monkeypatch)
    monkeypatch.setattr(engines, "why_not_by_itself", lambda: "meshd was installed without an engine")
    monkeypatch.setattr(EngineSupply, "_lacking", lambda _self: ENGINES["llama"])
    node = supply()

    async def watch():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.run)
            await trio.sleep(2.5)
            assert node.obstacle()
            monkeypatch.setattr(engines, "is_being_added", lambda: True)
            await trio.sleep(2.0)
            assert (node.obstacle(), "meshd install" in node.warnings[0]) == ("", False)
            monkeypatch.setattr(engines, "is_being_added", lambda: False)  # it has failed
            await trio.sleep(2.0)
            assert node.obstacle()
            nursery.cancel_scope.cancel()

    trio.run(watch, clock=MockClock(autojump_threshold=0))


def test_an_offline_node_installs_only_if_it_is_told_to(monkeypatch):
    monkeypatch.setattr("meshd.install.engines.why_not_by_itself", lambda: "")
    settings = Config(), Config(offline=True), Config(offline=True, install_engine=True), Config(install_engine=False)
    assert [bool(forbidden(each)) for each in settings] == [False, True, False, True]
