"""How much of one model this node's disk holds. The advert says so, and the planner gives the node no more.

The budget counts the layers that the node has served before as free, so they give way to those that it is to serve.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.eventlog import EventLog
from meshd.hosting.reconcile import evictions
from meshd.hosting.wakeup import Wakeup
from meshd.models.layer_files import delete_layers, disk_budget, is_from_hub, short_bytes
from meshd.models.sharing.fetch import Fetcher
from meshd.models.store import LocalModel
from meshd.status.model import NO_REASON, Reason, ReasonCode
from meshd.vocabulary import MB, LayerRange

POLLS_PER_LOOK: Final = 5  # on a small disk, a look reads the headers of all files


class DiskBudget:
    """``mb`` is None while all of the model fits. ``on_change`` is called when it has changed."""

    def __init__(self, local: LocalModel, log: EventLog, fetcher: Fetcher, on_change: Callable[[], None]) -> None:
        self._log = log
        self._fetcher = fetcher
        self._local = local
        self._on_change = on_change
        spec = local.spec
        pieces = (LayerRange(*ends) for ends in pairwise(spec.boundaries(local.stride)))
        self._least_mb = -(-min(map(spec.stored_bytes, pieces)) // MB)
        self.mb: int | None = None

    @property
    def obstacle(self) -> Reason:
        """Why the disk holds no layer, if that is so."""
        if self.mb is None or self.mb >= self._least_mb or self._local.folder is None:
            return NO_REASON
        text = (
            f"the disk of {self._local.folder.parent} is {self._least_mb - self.mb} MB short for the smallest part of "
            f"{self._local.spec.name}: 'meshd rm NAME' frees room"
        )
        return Reason(ReasonCode.DEVICE_TOO_SMALL, text)

    async def look(self) -> None:
        """Measure it. Free space changes all the time, so the advert follows small gains only once they add up."""
        if self._local.folder is None:
            return
        with suppress(MeshdError):  # damaged files are repaired elsewhere, and a load reports the rest
            size_bytes = await trio.to_thread.run_sync(disk_budget, self._local.folder, self._local.spec)
            mb = None if size_bytes is None else -(-size_bytes // MB)
            is_small_gain = mb is not None and self.mb is not None and 0 < mb - self.mb < self._least_mb / 4
            if mb != self.mb and not is_small_gain:
                self.mb = mb
                self._on_change()

    async def make_room(self, layers: LayerRange, in_use: Sequence[LayerRange], *, may_pull: bool) -> None:
        """Delete other layers if the disk is too full for ``layers``. If that is not enough, their fetch says so."""
        folder = self._local.folder
        spec = self._local.spec
        await self.look()
        if folder is None or self.mb is None or spec.stored_bytes(layers) > self.mb * MB:
            return
        size_bytes = await trio.to_thread.run_sync(short_bytes, folder, spec, layers)
        if not size_bytes:
            return
        has_source = may_pull and await trio.to_thread.run_sync(is_from_hub, folder)
        elsewhere = await self._fetcher.held_by_neighbours(spec.digest)
        choose = partial(evictions, short_bytes=size_bytes, has_source=has_source)
        delete = partial(delete_layers, folder, choose, used=[layers, *in_use], elsewhere=elsewhere)
        if files := await trio.to_thread.run_sync(delete):
            text = f"{len(files)} files of other layers of {spec.name} are deleted, to make room for layers {layers}"
            self._log.emit("store", text=text, model=spec.name)

    async def run(self, polled: Wakeup) -> None:
        """Run until cancelled, in step with the poll of the model's folder."""
        while self._local.folder is not None:
            for _ in range(POLLS_PER_LOOK):
                await polled.wait()
            await self.look()
