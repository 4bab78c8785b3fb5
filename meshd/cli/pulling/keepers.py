"""Lets a pull that is too large for this disk store layers on other nodes (keepers), through this device's node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property
from pathlib import Path
from typing import Final

import httpx
import msgspec

from meshd.cli.shared import background
from meshd.cli.shared.common import api_key
from meshd.cli.shared.reports import peers_of
from meshd.client import RequestFailed, over_httpx
from meshd.client.entries import document
from meshd.client.https import SecuringTransport
from meshd.errors import BadFrame, Conflict, LocalError, ModelRefused, NotReady
from meshd.models.spread.download import Keeper, KeeperAway, KeeperFailed, Shares
from meshd.models.spread.messages import ROUTE, Answer, Evict, Evicted, KeeperRequest, answer_untrusted
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.planning.capacity import sane_ms
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.storage import StoringDevice, shares_of
from meshd.vocabulary import MB, NodeId

# This is the timeout for requests to this device's node. It is longer than the node's own timeout for a peer that
# stores layers, so that the node times out first.
_TIMEOUT_S: Final = 330.0


class OwnRoom:
    """A client for storing parts of a downloaded model on other nodes' disks. It implements `KeeperRoom`.

    Requests go through the node in the state folder ``state``, provided that this node uses the model store ``store``.
    The connections are closed when ``stack`` exits.
    """

    def __init__(self, stack: ExitStack, state: Path, store: ModelStore) -> None:
        self._stack = stack
        self._state = state
        self._store = store

    @cached_property
    def _http(self) -> httpx.Client:
        key = api_key(self._state)
        client = httpx.Client(**over_httpx.settings(key, _TIMEOUT_S), transport=SecuringTransport(key))
        return self._stack.enter_context(client)

    def nodes(self) -> Mapping[NodeId, str]:
        node = background.find(self._state)
        if node is None or background.store(self._state).root.resolve() != self._store.root.resolve():
            return {}
        with node.client() as client:
            return {peer.node_id: peer.name for peer in peers_of(client).present}

    def ask(self, node: NodeId, request: KeeperRequest, answer: type[Answer]) -> Answer:
        return self._post(request, answer, {"node": node}, _TIMEOUT_S)

    def evict(self, needed_bytes: int) -> Evicted:
        """Ask this device's node to free `needed_bytes` of disk space.

        The timeout grows with the size, because the node's peers may first have to hash that much data.
        """
        return self._post(Evict(needed_bytes), Evicted, {}, _TIMEOUT_S + needed_bytes / MB)

    def _post(self, request: KeeperRequest, answer: type[Answer], query: Mapping[str, str], timeout_s: float) -> Answer:
        url = background.own_url(self._state) + ROUTE
        try:
            response = self._http.post(url, params=query, content=msgspec.msgpack.encode(request), timeout=timeout_s)
            if not response.is_success:
                document(url, response.status_code, response.content)
            return answer_untrusted(response.content, answer)
        except httpx.RequestError as error:
            raise KeeperAway(f"this device's node does not answer: {over_httpx.why(error)}") from error
        except BadFrame as error:
            raise KeeperFailed(f"the node's response cannot be read: {error.message}") from error
        except RequestFailed as error:
            kinds = {NotReady.code: KeeperAway, ModelRefused.code: ModelRefused, Conflict.code: LocalError}
            raise kinds.get(error.error.get("code", ""), KeeperFailed)(error.message) from error

    def divide(self, model: LocalModel, keepers: Sequence[Keeper]) -> Shares:
        config = background.settings(self._state)
        settings = ElectionSettings.of(config, model.stride)
        devices = [
            StoringDevice(
                RoomDevice(each.node_id, each.capacity_mb, sane_ms(0), site=each.site),
                each.free_bytes,
                each.begun_bytes,
            )
            for each in keepers
        ]
        return shares_of(model.spec, devices, settings)
