"""Resolves a model name: first in the local store, then from peers, and finally at the model's source.

Only metadata files are fetched from peers here. The model's host later fetches the weights of its assigned layers.
"""

from __future__ import annotations

from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Roster
from meshd.errors import MeshdError, ModelRefused, StateError, StoreFull, StoreMissing
from meshd.eventlog import EventLog
from meshd.hosting import model
from meshd.hosting.lifecycle.reconcile import Adopt
from meshd.hosting.lifecycle.store_writer import StoreWriter
from meshd.hosting.lifecycle.wanted import most_served_offer
from meshd.hosting.wakeup import Wakeup
from meshd.models.hash_model import is_hash_model
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.models.storage.store_thread import in_store_thread
from meshd.status.model import NO_REASON, Reason, ReasonCode

# The node waits this long before downloading a model from its source, because a peer may have the model and discovering
# peers takes a second or two.
PEER_DISCOVERY_WAIT_S: Final = 3.0
# The search waits this long before it retries a download from the source, or a fetch that the local disk refused.
RETRY_S: Final = 10.0


class NameSearch:
    """Searches for the model named in ``config``, or for the peers' most common model if none is named.

    The search is retried whenever ``news`` is set.
    """

    def __init__(
        self, roster: Roster, log: EventLog, *, config: Config, fetcher: Fetcher, writer: StoreWriter, news: Wakeup
    ) -> None:
        self._roster = roster
        self._log = log
        self._config = config
        self._fetcher = fetcher
        self._writer = writer
        self._news = news
        self._store = ModelStore(config.store, config.state)
        self._query_peers_at = 0.0  # Peers are not queried again before this time.
        self._source_from = 0.0
        self._refusals = 0  # This counts how often the source has refused the model.
        self.pull = model.SourcePull(config, log)
        self.trouble = NO_REASON  # This explains why the model has not been found yet.
        self.warning = ""

    async def run(self) -> LocalModel:
        """Search until the model is found, and return it. Raises a MeshdError, such as ModelRefused, on permanent failure."""
        self._source_from = trio.current_time() + PEER_DISCOVERY_WAIT_S
        while True:
            news = self._news.upcoming
            try:
                found = await self._from_store() or await self._from_peers() or await self._from_source()
            except StoreMissing as error:
                found = None
                self.trouble = Reason(ReasonCode.UNAVAILABLE, error.message)
                self._source_from = trio.current_time() + PEER_DISCOVERY_WAIT_S
            if found is not None:
                self.trouble = NO_REASON
                return found
            await news.wait()

    async def _from_store(self) -> LocalModel | None:
        name = self._config.model
        # An unnamed or synthetic model needs no disk access, and so no worker thread.
        if name is None or is_hash_model(name):
            return model.named(self._config, self._store)
        return await in_store_thread(model.named, self._config, self._store)

    async def _stored(self, digest: str) -> LocalModel | None:
        return await in_store_thread(model.by_digest, digest, self._store)

    async def _from_peers(self) -> LocalModel | None:
        offer = most_served_offer(self._roster.directory, self._config.model)
        if offer is None or trio.current_time() < self._query_peers_at:
            return None
        try:
            held = await self._stored(offer.digest) or await self._fetcher.fetch_metadata(offer.digest)
            if await in_store_thread(self._has_name_conflict, held, offer.model):
                self.warning = await self._writer.adopt(Adopt(offer.model, offer.digest))
                held = await self._stored(offer.digest) or held
        except MeshdError as error:
            self.trouble = Reason(ReasonCode.UNAVAILABLE, error.message)
            # The local disk failed, so an immediate retry would be pointless.
            if isinstance(error, StoreFull | StateError):
                self._query_peers_at = trio.current_time() + RETRY_S
            return None
        if self._config.model is None:
            return held
        return await self._from_store()

    def _has_name_conflict(self, held: LocalModel, name: str) -> bool:
        """Return whether ``name``, which the room uses for the model ``held``, refers to a different model locally."""
        if held.spec.name == name:
            return False
        own = self._store.find(name)
        return own is not None and own.spec.digest != held.spec.digest

    async def _from_source(self) -> LocalModel | None:
        name = self._config.model
        if name is None or self._config.offline or trio.current_time() < self._source_from:
            return None
        self.trouble = Reason(ReasonCode.FETCHING, f"fetching {name}")
        try:
            await self.pull.run(name)
        except MeshdError as error:
            self.trouble = Reason(ReasonCode.UNAVAILABLE, error.message)
            self._log.emit("failed", level="error", reason=error.message)
            if isinstance(error, ModelRefused):  # Other errors are transient.
                self._refusals += 1
                if not self._peer_may_supply():
                    raise
        self._source_from = trio.current_time() + RETRY_S
        return await self._from_store()

    def _peer_may_supply(self) -> bool:
        """Return whether a peer may still supply a model that its source has refused."""
        if self._roster.directory.peers:
            # Allow one more attempt, by which time a peer that is still starting will have advertised its model.
            return self._refusals < 2
        return bool(self._config.join or self._config.next)  # A configured peer may start later.
