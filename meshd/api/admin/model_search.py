"""``POST /admin/search``: searches for models as `meshd search` does, and says how many devices each needs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import msgspec
import trio

from meshd.api.app import Route
from meshd.api.fields import read_json
from meshd.api.http.guards import Right
from meshd.api.http.message import Request, Response, Writer, json_response
from meshd.config import Config
from meshd.directory import Directory
from meshd.errors import CallerError, LocalError
from meshd.hosting.replica.disk_budget import with_own_disk
from meshd.hosting.replica.placement import expected_gpu_mb
from meshd.hosting.sized_model import SizedModel
from meshd.inference.engines import ENGINES
from meshd.models import search
from meshd.models.storage.store import ModelStore
from meshd.models.storage.store_thread import in_store_thread
from meshd.planning.footprint import Estimate, Footprint
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from meshd.planning.verdict import Fits, Shortage, judge
from meshd.system.jobs import run_job
from meshd.system.python import module_command

# This is the timeout for the search subprocess. The Hugging Face Hub gets 5 s to respond, and the rest lets a slow
# device start Python.
HUB_SEARCH_TIMEOUT_S: Final = 20.0


def needs(room: Room, model: Footprint | Estimate | None) -> dict[str, int | str | None]:
    """Return the JSON fields that report how many devices a model needs.

    If the model does not fit the cluster, they also report the shortfall in devices and megabytes. See `Fits` and
    `TooLarge`.
    """
    if model is None or not room.weights_mb:
        return dict.fromkeys(("devices", "more_devices", "short_mb", "cause"))
    verdict = judge(room, model)
    if isinstance(verdict, Fits):
        return {"devices": verdict.devices, "more_devices": 0, "short_mb": 0, "cause": None}
    devices = 1 if verdict.cause is Shortage.UNCUT else len(room.devices) + verdict.more_devices
    return {
        "devices": devices,
        "more_devices": verdict.more_devices,
        "short_mb": verdict.short_mb,
        "cause": verdict.cause,
    }


def _omits_own_gpus(directory: Directory) -> bool:
    """Return whether this node's advertised capacity omits its GPUs, as it does until the node serves a model."""
    me = directory.me
    return me is not None and me.advert.capability.capacity_mb > 0 and not me.advert.offer.digest


def _described(hit: search.SearchHit) -> dict[str, object]:
    return {"name": hit.name, "source": hit.source, "size_mb": hit.size_mb, "capabilities": hit.capabilities}


class ModelSearch:
    """Serves ``POST /admin/search``.

    The route requires admin rights, because it lists local files and sends the search terms to the Hugging Face Hub.
    """

    def __init__(self, directory: Callable[[], Directory], store: ModelStore, *, config: Config) -> None:
        self._directory, self._store, self._config = directory, store, config
        self._turn = trio.Lock()
        self._listing_gpus = trio.Lock()
        self._gpu_mb: int | None = None

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [Route("POST", "/admin/search", Right.ADMIN, self._search)]

    async def _search(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body.strip() or b"{}")
        if len(text := fields.text("words")) > search.MAX_CHARS:
            raise CallerError(f"words are longer than {search.MAX_CHARS} characters", param="words")
        words, warning = text.split(), ""
        hits = await trio.to_thread.run_sync(self._nearby, words)
        if words and fields.flag("hub", default=True):
            try:
                hits = search.followed_by(hits, await self._on_hub(words))
            except LocalError as error:
                warning = f"the hub was not searched: {error.message}"
        directory = self._directory()
        gpu_mb = await self._own_gpu_mb() if _omits_own_gpus(directory) else 0
        models = await trio.to_thread.run_sync(lambda: [self._judged(hit, directory, gpu_mb) for hit in hits])
        room_mb = self._room(directory, gpu_mb).weights_mb
        downloads = [each.document() for each in await in_store_thread(self._store.downloads.all)]
        return json_response({"models": models, "room_mb": room_mb, "warning": warning, "downloads": downloads})

    def _judged(self, hit: search.SearchHit, directory: Directory, gpu_mb: int) -> dict[str, object]:
        """Return a search result as JSON fields, with the number of devices that its model needs. This call blocks."""
        model = SizedModel.found(hit, self._store)
        room = self._room(directory, gpu_mb if hit.engine == "llama" else 0, model.digest if model else "")
        room = with_own_disk(room, directory.self_id, model.local if model else None, self._store.root)
        return {**_described(hit), **needs(room, model.sizes if model else None)}

    def _room(self, directory: Directory, gpu_mb: int, digest: str = "") -> Room:
        """Return the room's devices for planning, with ``gpu_mb`` added to this node's advertised memory."""
        room = Room.of_members(directory.members.values(), ElectionSettings.of(self._config), digest)
        own = room.device(directory.self_id)
        return room.with_device(replace(own, capacity_mb=own.capacity_mb + gpu_mb)) if own else room

    async def _own_gpu_mb(self) -> int:
        """Return the memory in MB that this device's GPUs will add to its capacity.

        The result is cached, so that the GPU driver is not queried for every search.
        """
        async with self._listing_gpus:
            if self._gpu_mb is None and ENGINES["llama"].installed:
                self._gpu_mb = await expected_gpu_mb(self._config, ENGINES["llama"])
        return self._gpu_mb or 0

    def _nearby(self, words: Sequence[str]) -> list[search.SearchHit]:
        gguf = {name for name, kind in ENGINES.items() if kind.installed} != {"torch"}
        return search.followed_by(list(search.on_device(words, self._store)), list(search.in_catalog(words, gguf=gguf)))

    async def _on_hub(self, words: Sequence[str]) -> list[search.SearchHit]:
        if self._config.offline:
            raise LocalError("the setting `offline` forbids it")
        command, asked = module_command(search.__name__), " ".join(words).encode(errors="replace")
        try:
            with trio.fail_after(HUB_SEARCH_TIMEOUT_S):
                async with self._turn:
                    done = await run_job(command, stdin=asked)
        except (OSError, trio.TooSlowError) as error:
            raise LocalError(str(error) or f"it takes more than {HUB_SEARCH_TIMEOUT_S:g} s") from None
        if done.status:
            raise LocalError(done.last_words or "the search process has crashed")
        return msgspec.json.decode(done.output, type=list[search.SearchHit])
