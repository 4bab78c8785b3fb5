"""Nodes of fakes with the routes under ``/admin``."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

from meshd.api.admin.devices import DeviceRoutes
from meshd.api.admin.model_search import ModelSearch
from meshd.config import load
from meshd.directory import Directory
from meshd.errors import BadFrame, LinkLost
from meshd.links.fault import from_err, to_err
from meshd.models.storage.store import ModelStore
from meshd.node.devices import DeviceControl
from meshd.vocabulary import NodeId, NodeStatus
from tests.api.rig import Rig, member
from tests.fakes.chain import N1, N2

OLD, OLDER, SILENT, DEAD = (NodeId(digit * 32) for digit in "3456")
MEMBERS = [
    member(N1, "n1", (0, 15), version="0.2.0"),
    member(N2, "n2", (15, 30), version="0.2.0"),
    member(OLD, "old", None, version="0.2.0"),
    member(OLDER, "older", None, version="0.1.0"),
    member(SILENT, "silent", None, version="0.2.0"),
    member(DEAD, "dead", None, version="0.2.0", state=NodeStatus.DEAD),
]


class TwoNodes:
    """``rig`` is n1, whose orders reach n2. ``done`` has what the two did."""

    def __init__(self, folder):
        self.done = []
        self.controls = {node: self._control(node, name, folder / name) for node, name in ((N1, "n1"), (N2, "n2"))}
        directory = Directory(N1).replace(MEMBERS)
        self.rig = Rig(directory=directory, routes=DeviceRoutes(lambda: directory, self.controls[N1], Mock()).routes())

    def _control(self, node, name, state):
        def doing(what):
            return lambda: self.done.append(f"{what} {name}")

        state.mkdir()
        (state / "mesh.key").touch()
        drain, resume = (AsyncMock(side_effect=doing(what)) for what in ("drain", "resume"))
        return DeviceControl(
            SimpleNamespace(self_id=node, directory=Directory(node).replace(MEMBERS)),
            SimpleNamespace(get=self._link),
            Mock(drain=drain, resume=resume, stop=doing("stop")),
            config=load(["--state-dir", str(state)], {}),
            restart=doing("restart"),
        )

    async def _link(self, node):
        if node != N2:
            refusal = from_err(to_err(1, BadFrame("unknown stream kind 'device.order'")))
            raise refusal if node == OLD else LinkLost("no route")

        async def opened(message, **_):
            await self.controls[N2].serve(N1, message, theirs := AsyncMock())
            return Mock(receive=AsyncMock(return_value=theirs.send.call_args.args[0]))

        return SimpleNamespace(open=opened)


def searching(rig, folder, *flags):
    """Give the node of fakes its search."""
    config = load(["--state-dir", str(folder), *flags], {})
    rig.routes += ModelSearch(lambda: rig.directory, ModelStore(config.store), config=config).routes()
    return rig
