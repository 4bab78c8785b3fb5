"""The models of this node: adds and removes their hosts, and hands each its streams.

There is always at least one host. On a node without a model it has no name, and adopts the room's unless one was unloaded.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial
from typing import Final

import trio

from meshd.config import Config
from meshd.config_parsers import model_name
from meshd.directory import Directory, Roster, Verdict
from meshd.errors import (
    BadFrame,
    CallerError,
    Conflict,
    LocalError,
    MeshdError,
    ModelNotFound,
    UsageError,
    leaf_error,
)
from meshd.eventlog import EventLog
from meshd.hosting import kept_models
from meshd.hosting.host import ModelHost
from meshd.hosting.namesakes import namesakes, prevailing
from meshd.hosting.placement import on_processor
from meshd.hosting.serving import RETRY_S
from meshd.links.interface import Message, Stream
from meshd.links.scoped import scope_untrusted
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.names import find_model, nearest_model
from meshd.models.store import ModelStore
from meshd.saver import Saver
from meshd.signals import Signal
from meshd.vocabulary import MAX_MODELS, Advert, NodeId, NodeStatus, Offer

SPARE_S: Final = 0.5  # between looks whether the room still has a model
_GONE: Final = (NodeStatus.DEAD, NodeStatus.LEFT)
CONFLICT_S: Final = 0.5  # between looks for a namesake; two in a row must agree


class Origin(Enum):
    """Why this node serves a model."""

    OWN = auto()  # its settings name it, it was told to load it, or it adopted it from its room
    HERE = auto()  # it was told to load it, and other nodes are not to adopt it
    LIST = auto()  # it is on the room's list


class ModelHosts:
    """``make`` builds the host for a configuration with one model. ``changed`` is emitted when the advert may have changed.

    ``meaning`` returns the digest that was last pulled under a name anywhere in the room, or "".
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        nursery: trio.Nursery,
        *,
        config: Config,
        make: Callable[[Config], ModelHost],
    ) -> None:
        self._roster, self._log, self._nursery, self._config, self._make = roster, log, nursery, config, make
        self._processor = on_processor(config)  # measured once, before any model takes memory
        self.changed: Signal[[]] = Signal()
        self.meaning: Callable[[str], str] = lambda _name: ""
        self._all: list[ModelHost] = []
        self._origins: dict[ModelHost, Origin] = {}
        self._places: dict[ModelHost, int] = {}
        self._kept = kept_models.read(config)
        self._asked_to_load = bool(self._kept)  # to load a model; until then the node follows its settings, or the room
        self.saver = Saver(log, "which models it serves")
        self._unsaved = trio.Event()
        self.changed.subscribe(lambda: self._unsaved.set())  # noqa: PLW0108 - the event is replaced
        for name in (*config.models, *self._kept) or (None,):
            origin = Origin.HERE if self._kept.get(name or "") else Origin.OWN
            self._add(replace(config, model=name, layers=None if self._all else config.layers), origin)
        roster.verdict = self._refusal
        roster.changed.subscribe(self._on_directory)

    def __iter__(self) -> Iterator[ModelHost]:
        """Those with a model come first, and of them those that can chat. Then the order of their naming counts, or `arrange`."""

        def place(host: ModelHost) -> tuple[bool, bool, int]:
            return not host.digest, host.served.embedder is not None, self._places.get(host, -1)

        return iter(sorted(self._all, key=place))

    def arrange(self, hosts: Sequence[ModelHost]) -> None:
        """Put these hosts in this order, after the others. The first of all answers the requests that name no model."""
        before = list(self)
        self._places = {host: place for place, host in enumerate(hosts)}
        if list(self) != before:
            self.changed.emit()

    @property
    def first(self) -> ModelHost:
        return next(iter(self))

    def offers(self) -> tuple[Offer, ...]:
        return tuple(
            replace(offer, private=self.origin(host) is not Origin.OWN)
            for host in self
            for offer in host.offers(alone=len(self._all) == 1)
        )

    def origin(self, host: ModelHost) -> Origin:
        return self._origins.get(host, Origin.OWN)

    def start(self) -> None:
        """Serve the configured and the kept models. An error of a configured one ends the daemon."""
        for host in self._all:
            self._start(host, fatal=host.config.model not in self._kept)
        self._nursery.start_soon(self._keep_saving)

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve a model's stream. If it names none, it is for the peer's only model, else for this node's first."""
        kind = message.kind.partition(".")[0]
        # A node that fetches a model does not have it yet, so only its request names it.
        digest = message.head.get("digest") if kind == "models" else scope_untrusted(message)
        if not digest and (member := self._roster.directory.get(peer)) and len(member.advert.offers) == 1:
            digest = member.advert.offer.digest
        host = next((host for host in self._all if digest and host.digest == digest), self.first)
        if kind not in host.stream_kinds:
            raise BadFrame(f"unknown stream kind {message.kind[:40]!r}")
        with host.working():
            await host.stream_kinds[kind](peer, message, stream)

    # --- load and unload ----------------------------------------------------------------------------------------------

    def load(self, given: str, origin: Origin = Origin.OWN, *, exact: bool = False) -> str:
        """Let this node serve a model, and return its name. ``exact``: the name is no alias. Raises CallerError."""
        try:
            name = model_name(given)
            known = self.find(parse_hash_model(name).name if is_hash_model(name) else name)
        except (ValueError, UsageError) as error:
            raise CallerError(str(error).removeprefix("--model "), param="model") from None
        if known is not None and exact and known.name != name.partition(",")[0]:
            known = None
        if known is not None and known.closing:
            raise Conflict(f"{known.name} is being unloaded; ask again in a few seconds", param="model")
        asked = origin is not Origin.LIST
        if known is not None and not known.serving.refusal:
            known.usage.ended(None, trio.current_time())
            self._asked_to_load |= asked
            self._origins[known] = origin
            self.changed.emit()
            return known.name
        unused = [host for host in self._all if not host.name or host.serving.refusal]
        if len(self._all) - len(unused) >= MAX_MODELS:
            raise Conflict(f"a node serves at most {MAX_MODELS} models; `meshd stop MODEL` unloads one", param="model")
        for old in unused:
            self._forget(old)
            self._nursery.start_soon(old.close)
        pinned = not self._all and self._config.models[:1] in ((), (name,))
        config = replace(self._config, model=name, layers=self._config.layers if pinned else None)
        host = self._add(config if asked else replace(config, dtype="auto"), origin)  # a listed name has its dtype
        self._start(host)
        self._asked_to_load |= asked
        self.changed.emit()
        return host.name

    def adopt(self) -> None:
        """Serve the model that the other nodes have in common, as a node without a model does at its start."""
        if len(self._all) < MAX_MODELS and all(host.name for host in self._all):
            self._start(self._add(replace(self._config, model=None, layers=None)))

    async def unload(self, given: str) -> str:
        """Stop serving a model, and return its name once its memory is free. Raises ModelNotFound."""
        host = self.find(given.partition(",")[0])
        if host is None:
            names = [host.name for host in self._all if host.name]
            hint = nearest_model(given[:200], names) or f"; it serves {', '.join(names) or 'none'}"
            raise ModelNotFound(f"this node does not serve {given[:200]!r}{hint}", param="model")
        await self.drop(host, "told to")
        return host.name

    async def drop(self, host: ModelHost, words: str) -> None:
        """Close a host, and log ``words`` as the reason."""
        with trio.CancelScope(shield=True):  # a caller that hangs up must not leave it half closed
            await self._remove(host)
        self._log.emit("unload", text=f"{host.name}: {words}", model=host.name, why="told")

    async def renew(self, host: ModelHost, model: str | None = None) -> None:
        """Close a host, and put a new one in its place, which looks ``model`` or the same name up again."""
        if not host.closing:
            await self._remove(host, renew=True, model=model)

    async def _keep_saving(self) -> None:
        try:
            while True:
                await self._unsaved.wait()
                self._unsaved = trio.Event()
                await self._save()
        finally:
            with trio.CancelScope(shield=True):
                await self._save()

    async def _save(self) -> None:
        """Keep the models that neither a setting nor the room's list names."""
        served = {
            host.config.model or host.name: self.origin(host) is Origin.HERE
            for host in self._all
            if not (host.serving.refusal or host.closing or self.origin(host) is Origin.LIST)
        }
        names = {name: here for name, here in served.items() if name and name not in self._config.models}
        if self._asked_to_load and names != self._kept:
            self._kept = names
            await self.saver.save(partial(kept_models.write, self._config.state, names))

    def find(self, name: str) -> ModelHost | None:
        """The host of the model that a typed name means."""
        known = {text: host for host in self._all for text in (host.config.model, host.name) if text}
        return known.get(find_model(name, known) or "")

    def _add(self, config: Config, origin: Origin = Origin.OWN, at: int = MAX_MODELS) -> ModelHost:
        host = self._make(config)
        host.serving.placement = self._processor
        host.served.changed.subscribe(self.changed.emit)
        self._all.insert(at, host)
        self._origins[host] = origin
        return host

    def _forget(self, host: ModelHost) -> None:
        self._all.remove(host)
        del self._origins[host]

    def _start(self, host: ModelHost, *, fatal: bool = False) -> None:
        self._nursery.start_soon(host.run, partial(self._serve, host, fatal=fatal))

    async def _remove(self, host: ModelHost, *, renew: bool = False, model: str | None = None) -> None:
        await host.close()
        if host not in self._all:
            return
        at, origin = self._all.index(host), self.origin(host)
        self._forget(host)
        if renew:
            # Without the name it would adopt the most advertised digest, which may still be the one that it gave up.
            named = host.config if host.config.model else replace(host.config, model=host.name, dtype="auto")
            successor = self._add(replace(named, model=model or named.model), origin, at)
            successor.serving.warnings = host.serving.warnings
            self._start(successor)
        elif not self._all:
            empty = self._add(replace(self._config, model=None))
            empty.serving.refusal = f"{host.name} was unloaded; `meshd run MODEL` loads a model"
            self._nursery.start_soon(empty.run, partial(self._stand_by, empty))
        self.changed.emit()

    async def _stand_by(self, empty: ModelHost) -> None:
        """Show this device's memory while the room has no model. An election for one would wait for it in vain."""
        while True:
            members = self._roster.directory.members.values()
            spare = not any(each.advert.offers for each in members if each.state not in _GONE)
            if spare != empty.serving.spare:
                empty.serving.spare = spare
                self.changed.emit()
            await trio.sleep(SPARE_S)

    async def _serve(self, host: ModelHost, *, fatal: bool) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_name, host)
                nursery.start_soon(self._retain_files, host)
                await host.serving.run()
        except ExceptionGroup as group:
            if fatal or (error := leaf_error(group)) is None:
                raise
            host.serving.give_up(error)

    async def _retain_files(self, host: ModelHost) -> None:
        """Keep the model's files for as long as the host runs: its engine may have to load them again."""
        if (folder := (await host.serving.found()).folder) is None:
            return
        store = ModelStore(self._config.store)
        try:
            with suppress(LocalError):  # where nothing can be written, no pull replaces them either
                await trio.to_thread.run_sync(store.retain, folder)
            await trio.sleep_forever()
        finally:
            twins = any(other is not host and other.digest == host.digest for other in self._all)
            with trio.CancelScope(shield=True), suppress(LocalError):  # the next sweep makes up for it
                if not twins:
                    await trio.to_thread.run_sync(store.release, folder)

    def _refusal(self, advert: Advert) -> Verdict:
        """The node's own roster shows refusals, by any model. An admission holds only in its model's view."""
        for host in self._all:
            if (verdict := host.roster.verdict(advert.focused(host.digest)))[0] is False:
                return verdict
        return None, ""

    def _on_directory(self, _directory: Directory) -> None:
        for host in self._all:
            host.look()

    # --- one name, one model ------------------------------------------------------------------------------------------

    async def _watch_name(self, host: ModelHost) -> None:
        """Remove a host that repeats an earlier one's model, and renew one whose name means another model in the room."""
        local = await host.serving.found()
        for twin in [other for other in self._all if other.digest == host.digest][1:]:
            self._nursery.start_soon(self._remove, twin)
        if local.rehearsal is not None:  # its seed is part of what was asked for
            return
        while True:
            digest = await self._outranked(host)
            try:
                await host.serving.adopt(digest, host.name)
            except MeshdError as error:
                text = f"the room serves another {host.name} ({digest[:8]}), which did not arrive: {error.message}"
                self._log.emit("adopt", level="warning", text=text, model=host.name, digest=digest)
                await trio.sleep(RETRY_S)
            else:
                self._nursery.start_soon(self.renew, host)
                return

    async def _outranked(self, host: ModelHost) -> str:
        """Wait until another digest has the better right to the host's name, and return it."""
        before = None
        while True:
            sides = namesakes(self._roster.directory, host.name)
            conflict = len(sides) > 1 and host.digest in sides
            if conflict != (host.age_s is not None):
                host.age_s = trio.current_time() - host.began if conflict else None
                self.changed.emit()
            pulled = self.meaning(host.name)
            digest = (pulled if pulled in sides else prevailing(sides)) if conflict else None
            follows = self.origin(host) is Origin.LIST  # the list renews it, and no majority outranks the list
            if digest is not None and digest == before != host.digest and not follows:
                return digest
            before = digest
            await trio.sleep(CONFLICT_S)
