"""A slot tracks one desired model on this node, from name resolution until its host stops."""

from __future__ import annotations

import trio

from meshd.config import Config
from meshd.election.demand import ModelUsage
from meshd.errors import MeshdError, leaf_error
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.kv_change import Retirement
from meshd.hosting.lifecycle.search import NameSearch
from meshd.hosting.lifecycle.situation import Origin, SlotPhase, SlotState
from meshd.hosting.lifecycle.store_writer import StoreWriter
from meshd.hosting.lifecycle.wanted import DesiredModel
from meshd.hosting.stored.store_snapshot import files_of
from meshd.models.storage.store import LocalModel
from meshd.signals import Signal
from meshd.status.model import NO_REASON, Reason, ReasonCode


class Slot:
    """Runs one desired model on this node: it resolves the name and then runs the host.

    A slot makes no decisions. It emits ``found`` and ``failed``, and its owner calls `start` and `close`. ``config`` is
    the node's configuration, restricted to this model. If a ``required`` model fails, the daemon exits.
    """

    def __init__(
        self,
        wanted: DesiredModel,
        config: Config,
        search: NameSearch,
        *,
        required: bool,
        warning: str = "",
        usage: ModelUsage | None = None,
    ) -> None:
        now = trio.current_time()
        self.wanted = wanted
        self.config = config
        self.search = search
        # This tracks the model's requests, from which the demand for it is derived.
        self.usage = usage or ModelUsage(now)
        self.local: LocalModel | None = None  # This is set once the model is found.
        self.host: ModelHost | None = None  # This is set while the model runs.
        self.refusal = NO_REASON  # If the model has failed permanently on this node, this holds the reason.
        # This warning is set if the local version of the model was renamed because the room serves a different version.
        self.warning = warning
        self.found: Signal[[LocalModel]] = Signal()
        self.failed: Signal[[]] = Signal()
        self._required = required
        self._found_at = now
        self._wanted_since = now
        self._closing = False
        self._started = trio.Event()
        self._ended = trio.Event()
        self._scope = trio.CancelScope()

    @property
    def name(self) -> str:
        return self.wanted.name

    @property
    def origin(self) -> Origin:
        return self.wanted.origin

    @property
    def digest(self) -> str:
        """The model's digest; empty until the model is found."""
        return self.local.spec.digest if self.local else ""

    @property
    def phase(self) -> SlotPhase:
        if self._closing:
            return SlotPhase.STOPPING
        if self.refusal:
            return SlotPhase.FAILED
        if self.host is not None:
            return SlotPhase.RUNNING
        return SlotPhase.FOUND if self.local else SlotPhase.SEARCHING

    @property
    def is_shown(self) -> bool:
        """Whether the node lists this model. A model that is taken over from peers is listed only once it is found."""
        return self.config.model is not None or self.local is not None

    @property
    def is_opening(self) -> bool:
        """Whether the model is resolved, but its device selection or tokenizer start is still in progress."""
        if self.host is None:
            return self.phase is SlotPhase.FOUND
        return self.host.served.local is None or self.host.serving.starting

    @property
    def is_retired(self) -> bool:
        """Whether the model should now restart with a different KV type."""
        return self.host is not None and self.host.retirement is Retirement.DONE

    @property
    def reason(self) -> Reason:
        """The reason why this node serves no layers of the model, if one is known."""
        if self.host is not None:
            return self.host.serving.reason
        return self.refusal or self.search.trouble

    @property
    def pull(self) -> tuple[str, float] | None:
        """The stage and progress of a pull from the model's source."""
        if self.host is not None:
            return self.host.serving.pull.progress
        return self.search.pull.progress

    def state(self) -> SlotState:
        answers = self.host.chain.running if self.host else 0
        return SlotState(
            self.name,
            self.config.model or "",
            self.origin,
            self.phase,
            self.digest,
            files=files_of(self.local) if self.local else "",
            layers=self.config.layers,
            in_use=bool(answers or self.usage.running),
            found_at=self._found_at,
            wanted_digest=self.wanted.digest,
            wanted_since=self._wanted_since,
            divided=self.local is not None and self.local.divided,
            retired=self.is_retired,
        )

    def follow(self, wanted: DesiredModel) -> None:
        """Update the slot's `DesiredModel` entry, and note the time if the wanted digest has changed."""
        if wanted.digest != self.wanted.digest:
            self._wanted_since = trio.current_time()
        self.wanted = wanted

    def warn(self, warning: str) -> None:
        self.warning = warning or self.warning

    def start(self, host: ModelHost) -> None:
        self.host = host
        self._started.set()

    async def run(self, writer: StoreWriter) -> None:
        """Search for the model and run its host, until `close` or until the model fails."""
        try:
            with self._scope:
                await self._live(writer)
        except (MeshdError, ExceptionGroup) as caught:
            error = leaf_error(caught)
            if error is None or self._required:
                raise
            self.refusal = Reason(ReasonCode.GIVEN_UP, error.message)
            self.local = None
            self.host = None
            self.failed.emit()
        finally:
            self._ended.set()

    async def close(self) -> None:
        """Drain running requests, stop the model, and wait until all its processes have exited."""
        self._closing = True
        if self.host is not None:
            await self.host.drain()
        self._scope.cancel()
        await self._ended.wait()

    async def _live(self, writer: StoreWriter) -> None:
        local = await self.search.run()
        if self._closing:
            return
        local.check_kv_type(self.config.kv_type)
        self.local = local
        self._found_at = trio.current_time()
        self.warn(self.search.warning)
        self.found.emit(local)
        await self._started.wait()
        assert self.host is not None  # noqa: S101 - `start` sets the host before it sets the event.
        async with writer.retaining(local.folder):
            await self.host.run()
