"""Asks peers to promise to keep a model's files, so that this node may evict its own copies.

A peer verifies each file before promising it, and then keeps it until it has confirmed another copy itself (see
`models/eviction`). The oldest releases make no promises. Some later ones make promises but still delete replaced
models, so they are not asked about those.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.links.interface import Links
from meshd.models.sharing.fetch import OFFER_TIMEOUT_S, Fetcher
from meshd.models.sharing.messages import PROMISED_FILES_CAP, Promise, PromiseRequest
from meshd.vocabulary import MB, NodeId

_SLOWEST_BYTES_PER_S: Final = 2 * MB  # Timeouts assume that a working disk reads at least this fast.


async def ask_for_promises(
    digest: str,
    token: str,
    sizes: Mapping[str, int],
    enough_bytes: int,
    is_replaced: bool,
    *,
    fetcher: Fetcher,
    links: Links,
) -> dict[str, str]:
    """Ask peers to keep the files in ``sizes``, and return the promising peer's name for each file.

    The requests stop once ``enough_bytes`` are promised. ``token`` identifies this node's eviction notices.
    ``is_replaced`` means that the model's name now refers to another model.
    """
    promised: dict[str, str] = {}

    def is_enough() -> bool:
        return len(promised) == len(sizes) or sum(sizes[file] for file in promised) >= enough_bytes

    async def ask(node: NodeId, name: str) -> None:
        files = [file for file in sizes if file not in promised][:PROMISED_FILES_CAP]
        with trio.fail_after(OFFER_TIMEOUT_S):
            stream = await (await links.get(node)).open(PromiseRequest(digest, token, files).message(), bulk=True)
        try:
            for file in files:
                with trio.fail_after(OFFER_TIMEOUT_S + sizes[file] / _SLOWEST_BYTES_PER_S):
                    message = await stream.receive()
                if message is not None and Promise.read_untrusted(message) == Promise(file, is_given=True):
                    promised[file] = name
                if message is None or is_enough():
                    return
        finally:
            stream.cancel()

    for node, name in (await fetcher.promisers(digest, is_replaced=is_replaced)).items():
        if not is_enough():
            with suppress(MeshdError, trio.TooSlowError):  # If this peer fails, the next one is asked.
                await ask(node, name)
    return promised
