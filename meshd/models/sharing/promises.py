"""Asks neighbours for their promise to keep files of a model, so that this node may delete its own (`models/eviction`).

A neighbour hashes each file before it promises it, and then keeps it until it has such a proof itself. The oldest released
nodes promise nothing. Later ones promise, but delete a replaced model all the same, so they are not asked for one.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.links.interface import Links
from meshd.models.sharing.fetch import OFFER_S, Fetcher
from meshd.models.sharing.messages import PROMISED_FILES_CAP, Promise, PromiseRequest
from meshd.vocabulary import MB, NodeId

_SLOWEST_BYTES_PER_S: Final = 2 * MB  # of a disk that is taken to work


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
    """Ask neighbours to keep files in ``sizes``, stopping at ``enough_bytes``; return the neighbour's name by file.

    ``token`` is that of the notices on this node's files. ``is_replaced``: the model's name has gone to another.
    """
    promised: dict[str, str] = {}

    def is_enough() -> bool:
        return len(promised) == len(sizes) or sum(sizes[file] for file in promised) >= enough_bytes

    async def ask(node: NodeId, name: str) -> None:
        files = [file for file in sizes if file not in promised][:PROMISED_FILES_CAP]
        with trio.fail_after(OFFER_S):
            stream = await (await links.get(node)).open(PromiseRequest(digest, token, files).message(), bulk=True)
        try:
            for file in files:
                with trio.fail_after(OFFER_S + sizes[file] / _SLOWEST_BYTES_PER_S):
                    message = await stream.receive()
                if message is not None and Promise.read_untrusted(message) == Promise(file, is_given=True):
                    promised[file] = name
                if message is None or is_enough():
                    return
        finally:
            stream.cancel()

    for node, name in (await fetcher.promisers(digest, is_replaced=is_replaced)).items():
        if not is_enough():
            with suppress(MeshdError, trio.TooSlowError):  # another neighbour may do
                await ask(node, name)
    return promised
