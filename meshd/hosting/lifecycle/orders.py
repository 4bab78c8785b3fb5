"""Operator commands that apply only to this node: load a model, unload it, or set its keep-alive."""

from __future__ import annotations

import trio

from meshd.config import Config
from meshd.errors import Conflict, ModelNotFound
from meshd.hosting.lifecycle.service import HostingService
from meshd.hosting.lifecycle.situation import Origin, OwnEntry, SlotPhase
from meshd.hosting.model import checked_name
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.names import nearest_model
from meshd.planning.settings import DRAIN_S
from meshd.vocabulary import MAX_MODELS


class NodeCommands:
    """Loads and unloads models on this node by user-supplied name. `ListEditor` handles room-wide changes."""

    def __init__(self, config: Config, hosting: HostingService) -> None:
        self._config = config
        self._hosting = hosting
        self._hosts = hosting.hosts

    async def load(self, typed: str, origin: Origin) -> str:
        """Start serving a model on this node, and return its name. Raises CallerError, Conflict."""
        await self._hosting.poll_store()
        # A pull may have just replaced this model's files, so wait for the node to finish switching to them.
        with trio.move_on_after(2 * DRAIN_S):
            await self._hosting.until_idle(typed)
        name = self.load_known(typed, origin, exact=typed in self._hosting.reader.snapshot.digests)
        if origin is Origin.HERE:
            self._hosting.participation.ran_here(name)
        await self._until_shown(name)
        return name

    async def _until_shown(self, name: str) -> None:
        """Wait until the node lists a model with this name.

        If the node was about to adopt a model of the same name from its peers, it first cancels that search.
        """
        if self._hosts.named(name) is None:
            with trio.move_on_after(DRAIN_S):
                await self._hosting.until_idle(name)
            self._hosting.turn()

    def load_known(self, typed: str, origin: Origin, *, exact: bool) -> str:
        """Load a model as `load` does, but without rereading the store. If ``exact`` is true, aliases are not matched."""
        given = checked_name(typed)
        name = given.partition(",")[0]
        slot = self._hosts.find(parse_hash_model(given).name if is_hash_model(given) else given)
        if slot is not None and exact and slot.name != name:
            slot = None
        if slot is not None and slot.phase is SlotPhase.STOPPING:
            raise Conflict(f"{slot.name} is being unloaded; try again in a few seconds", param="model")
        if slot is not None and slot.phase is not SlotPhase.FAILED:
            slot.usage.ended(None, trio.current_time())
            own = OwnEntry(slot.name, slot.config.model or slot.name, slot.config.dtype, origin)
        elif sum(not each.refusal for each in self._hosts.shown()) >= MAX_MODELS:
            raise Conflict(f"a node serves at most {MAX_MODELS} models; `meshd stop MODEL` unloads one", param="model")
        else:
            own = OwnEntry(name, given, self._config.dtype, origin)
        self._hosting.own_models.order(own)
        self._hosting.turn()
        self._hosts.changed.emit()
        return own.name

    async def unload(self, typed: str) -> str:
        """Stop serving a model, and return its name once its memory is free. Raises ModelNotFound."""
        slot = self._hosts.find(typed.partition(",")[0])
        if slot is None:
            names = [each.name for each in self._hosts.slots if each.is_shown]
            hint = nearest_model(typed[:200], names) or f"; it serves {', '.join(names) or 'none'}"
            raise ModelNotFound(f"this node does not serve {typed[:200]!r}{hint}", param="model")
        self._hosting.participation.stop(slot)
        await self._hosting.drop(slot, "told to")
        return slot.name

    def keep_alive(self, typed: str, keep_s: float) -> str:
        """Set how long a model stays loaded while idle, and return its name. Raises ModelNotFound."""
        slot = self._hosts.find(typed)
        if slot is None:
            raise ModelNotFound(f"this node does not serve {typed[:200]!r}", param="model")
        slot.usage.keep(keep_s, trio.current_time())
        self._hosts.changed.emit()
        return slot.name
