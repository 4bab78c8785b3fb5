"""The recent output items of the Responses API, which a later request may name in an ``item_reference``.

Items stay in this node's memory, and only the API key that received an item can refer to it. This module does no I/O.
"""

from __future__ import annotations

import json
from collections import Counter, OrderedDict
from typing import Final

from meshd.api.dialects.reply import Json
from meshd.api.http.message import dump_json
from meshd.vocabulary import MB

MAX_BYTES: Final = 16 * MB
_ENTRY_BYTES: Final = 256  # An item's id and table entry take about this much memory.


class RecentItems:
    """An LRU cache of items for each tenant. Beyond ``max_bytes`` in total, the tenant that holds most loses items."""

    def __init__(self, max_bytes: int = MAX_BYTES) -> None:
        self._max_bytes = max_bytes
        self._items: dict[str, OrderedDict[str, bytes]] = {}
        self._bytes = Counter[str]()

    def keep(self, tenant: str, item: Json) -> None:
        """Store an item under its ``id``, unless it is already stored or is larger than the cache."""
        data = dump_json(item)
        if item["id"] in self._items.get(tenant, ()) or len(data) + _ENTRY_BYTES > self._max_bytes:
            return
        self._items.setdefault(tenant, OrderedDict())[item["id"]] = data
        self._bytes[tenant] += len(data) + _ENTRY_BYTES
        while self._bytes.total() > self._max_bytes:
            self._evict_oldest(max(self._bytes, key=self._bytes.__getitem__))

    def find(self, tenant: str, item_id: str) -> Json | None:
        """Return a tenant's item and mark it as used, or return None if it is unknown."""
        if item_id not in self._items.get(tenant, ()):
            return None
        self._items[tenant].move_to_end(item_id)
        item: Json = json.loads(self._items[tenant][item_id])
        return item

    def _evict_oldest(self, tenant: str) -> None:
        _, data = self._items[tenant].popitem(last=False)
        self._bytes[tenant] -= len(data) + _ENTRY_BYTES
        if not self._items[tenant]:
            del self._items[tenant], self._bytes[tenant]
