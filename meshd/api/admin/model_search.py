"""``POST /admin/search``: what `meshd search` finds, and how many of the room's devices each model needs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import accumulate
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
from meshd.hosting.replica.placement import expected_gpu_mb
from meshd.inference.engines import ENGINES
from meshd.models import search
from meshd.models.storage.store import ModelStore
from meshd.models.storage.store_thread import in_store_thread
from meshd.system.jobs import run_job
from meshd.system.python import module_command
from meshd.vocabulary import NodeStatus

HUB_S: Final = 20.0  # the hub has 5 s; the rest is for a slow device to start Python


def needs(size_mb: int | None, holds_mb: Sequence[int]) -> dict[str, int | None]:
    """How many devices hold weights of this size, the largest first, and what the room lacks for them.

    ``more_devices`` counts devices as large as the room's largest.
    """
    holds = sorted(holds_mb, reverse=True)
    if size_mb is None or not any(holds):
        return dict.fromkeys(("devices", "more_devices", "short_mb"))
    short_mb = max(size_mb - sum(holds), 0)
    more = math.ceil(short_mb / holds[0])
    enough = next((count for count, total in enumerate(accumulate(holds), 1) if total >= size_mb), len(holds) + more)
    return {"devices": enough, "more_devices": more, "short_mb": short_mb}


def _described(hit: search.SearchHit) -> dict[str, object]:
    return {"name": hit.name, "source": hit.source, "size_mb": hit.size_mb, "capabilities": hit.capabilities}


class ModelSearch:
    """It needs the admin right, because it lists this device's files and sends words to the hub."""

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
        holds_mb = [int(capacity_mb * (1 - self._config.kv_reserve)) for capacity_mb in await self._capacities_mb()]
        models = [{**_described(hit), **needs(hit.size_mb, holds_mb)} for hit in hits]
        downloads = [each.document() for each in await in_store_thread(self._store.downloads.all)]
        return json_response({"models": models, "room_mb": sum(holds_mb), "warning": warning, "downloads": downloads})

    async def _capacities_mb(self) -> list[int]:
        """Return those of the nodes that take work. An advert counts GPUs only with a model, so this node's are added before."""
        directory = self._directory()
        capacities_mb = []
        for member in list(directory.members.values()):
            if member.state is NodeStatus.ALIVE and not member.advert.draining and not member.blocked:
                capacity_mb = member.advert.capability.capacity_mb
                omits_own_gpus = member is directory.me and capacity_mb > 0 and not member.advert.offer.digest
                capacities_mb.append(capacity_mb + (await self._own_gpu_mb() if omits_own_gpus else 0))
        return capacities_mb

    async def _own_gpu_mb(self) -> int:
        """Return what this device's GPUs will add. Their driver is asked once, and not for each word that is typed."""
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
            with trio.fail_after(HUB_S):
                async with self._turn:
                    done = await run_job(command, stdin=asked)
        except (OSError, trio.TooSlowError) as error:
            raise LocalError(str(error) or f"it takes more than {HUB_S:g} s") from None
        if done.status:
            raise LocalError(done.last_words or "its client has died")
        return msgspec.json.decode(done.output, type=list[search.SearchHit])
