"""Commands that drain, resume, restart or remove any device of the room, from any node.

The node that receives the HTTP request authorises it, and sends the command over a peer link, which only members can
use. Commands never carry code or settings.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ClassVar, Final, Literal

import trio

from meshd.api.admin.devices import DeviceAction
from meshd.api.node import ApiNode
from meshd.config import Config
from meshd.directory import Member, Roster
from meshd.errors import BadFrame, Conflict, LocalError, MeshdError, NotReady, PeerError
from meshd.links.codec import HexNodeId, Packed
from meshd.links.fault import UnknownStreamKind
from meshd.links.identity.block_list import BlockList
from meshd.links.interface import Links, Message, Stream
from meshd.links.rpc import ask_peer
from meshd.node.leaving import forget_room, require_own_key
from meshd.node.network import BLOCKED
from meshd.saver import Saver
from meshd.vocabulary import NodeId

COMMAND_TIMEOUT_S: Final = 5.0
# Device commands are not sent to nodes that report this meshd version. Several early releases share the version number,
# and the oldest of them would mistake a command for an inference request.
_LEGACY_VERSION: Final = "0.1.0"

OrderKind = Literal[DeviceAction, "block"]


class DeviceOrder(Packed, frozen=True):
    """The message that tells a node to drain, resume, restart or leave, or to ``block`` another ``node``.

    The receiver echoes the message as an acknowledgement once the action has started.
    """

    KIND: ClassVar[str] = "device.order"

    action: OrderKind
    node: HexNodeId


class DeviceControl:
    """Sends commands such as drain or restart to other devices, and executes the commands for this device.

    ``restart`` starts this node's restart. ``removed`` is true if the node is stopping because it has left the room.
    ``barred`` is the in-memory block list that peer links check, so a block takes effect before it is saved.
    """

    def __init__(
        self,
        roster: Roster,
        links: Links,
        node: ApiNode,
        *,
        config: Config,
        restart: Callable[[], None],
        barred: BlockList | None = None,
    ) -> None:
        self._roster, self._links, self._node, self._config, self._restart = roster, links, node, config, restart
        self.removed = False
        self._barred = barred or BlockList(config.state / BLOCKED)
        self.saver = Saver(node.events, "the block list")

    # --- sending commands ---------------------------------------------------------------------------------------------

    async def order(self, member: Member, action: DeviceAction) -> list[str] | None:
        """Tell a device to start an action. If it must leave but is unreachable, block it instead (see `DeviceOrders`)."""
        if _is_reachable(member):
            await self._order(member, DeviceOrder(action, member.node_id))
            return None
        if action != "leave":
            raise NotReady(f"{self._roster.directory.label(member.node_id)} is offline, so it cannot {action}")
        return await self._block_everywhere(member.node_id)

    async def _block_everywhere(self, node: NodeId) -> list[str]:
        """Tell every device to block ``node``, and return the names of the devices that did not confirm it."""
        directory, order = self._roster.directory, DeviceOrder("block", node)
        await self._follow(order, directory.self_id)
        unreached = {each.node_id for each in directory.peers if each.node_id != node and not each.blocked}

        async def tell(member: Member) -> None:
            try:
                await self._order(member, order)
            except MeshdError:
                return
            unreached.discard(member.node_id)

        async with trio.open_nursery() as nursery:
            for member in filter(_is_reachable, directory.peers):
                nursery.start_soon(tell, member)
        return sorted(map(directory.label, unreached))

    async def _order(self, member: Member, order: DeviceOrder) -> None:
        name = self._roster.directory.label(member.node_id)
        try:
            if member.node_id == self._roster.self_id:
                await self._follow(order, member.node_id)
            elif member.advert.version == _LEGACY_VERSION:
                raise _too_old(name, member)
            else:
                await self._send_untrusted(member.node_id, order)
        except LocalError as error:
            raise Conflict(f"{name} cannot {order.action}: {error.message}") from None
        except UnknownStreamKind:
            raise _too_old(name, member) from None
        except (PeerError, trio.TooSlowError):
            raise NotReady(f"{name} does not answer; try again, or wait until it is shown as offline") from None

    async def _send_untrusted(self, node: NodeId, order: DeviceOrder) -> None:
        with trio.fail_after(COMMAND_TIMEOUT_S):
            DeviceOrder.read_untrusted(await ask_peer(self._links, node, order.message()) or Message("end"))

    # --- executing commands -------------------------------------------------------------------------------------------

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Execute a device command from a peer, and acknowledge it."""
        order = DeviceOrder.read_untrusted(message)
        if (order.node == self._roster.self_id) == (order.action == "block"):
            raise BadFrame(f"the order to {order.action} names the wrong node")
        await self._follow(order, peer)
        with trio.move_on_after(COMMAND_TIMEOUT_S):
            await stream.send(order.message())
            await stream.end()
            return
        stream.cancel()

    async def _follow(self, order: DeviceOrder, sender: NodeId) -> None:
        """Execute a command on this device, and log it. Raises LocalError."""
        state, key, label = self._config.state, self._config.mesh_key_path, self._roster.directory.label
        match order.action:
            case "drain":
                await self._node.drain()
            case "resume":
                await self._node.resume()
            case "restart":
                self._restart()
            case "leave":
                require_own_key(state, key)
                # Delete the state now so that errors reach the caller. The daemon repeats this on exit.
                forget_room(state, key)
                self.removed = True
                self._node.stop()
            case "block":
                self._barred.add(order.node)
                await self.saver.save(self._barred.write)
        what = f"block {label(order.node)}" if order.action == "block" else order.action
        self._node.events.emit("order", text=f"to {what}, from {label(sender)}")


def _too_old(name: str, member: Member) -> Conflict:
    return Conflict(
        f"{name} runs an older meshd ({member.advert.version}), which accepts no commands from "
        "other devices: upgrade it, or do this on that device"
    )


def _is_reachable(member: Member) -> bool:
    return member.is_present and not member.blocked
