"""A node's cache of pictures, so that a later turn need not encode them again. Pure. Times are monotonic seconds."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from meshd.chain.vision.messages import Look
from meshd.inference.pictures import PictureLayout
from meshd.inference.text.messages import Pixels

_ID_BYTES: Final = 40  # of one in a tuple


@dataclass(frozen=True, slots=True)
class KnownPicture:
    """A cached picture: its layout, and perhaps its embeddings (``rows``) or its not yet encoded ``pixels``."""

    layout: PictureLayout
    rows: bytes = b""
    pixels: Pixels | None = None

    @property
    def size_bytes(self) -> int:
        return _ID_BYTES * len(self.layout.ids) + len(self.rows) + (len(self.pixels.rgb) if self.pixels else 0)


class PictureCache:
    """Pictures by projector, tenant and hash, each for ``keep_s`` after its last use."""

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._entries: OrderedDict[tuple[str, str, str], tuple[KnownPicture, float]] = OrderedDict()  # in LRU order

    def get(self, look: Look, now: float) -> KnownPicture | None:
        self.expire(now)
        key = look.projector, look.tenant, look.sha256
        if (found := self._entries.pop(key, None)) is None:
            return None
        self._entries[key] = found[0], now
        return found[0]

    def put(self, look: Look, picture: KnownPicture, now: float, budget_bytes: int) -> None:
        """Store a picture, and evict the oldest ones beyond ``budget_bytes``.

        Pixels give way before rows, which cost far more to make again.
        """
        key = look.projector, look.tenant, look.sha256
        self._entries.pop(key, None)
        self._entries[key] = picture, now
        over = sum(each.size_bytes for each, _ in self._entries.values()) - budget_bytes
        for old, (each, used) in list(self._entries.items()):
            if over > 0 and each.pixels is not None:
                self._entries[old] = KnownPicture(each.layout), used
                over -= len(each.pixels.rgb)
        while over > 0:
            over -= self._entries.popitem(last=False)[1][0].size_bytes
        self.expire(now)

    def expire(self, now: float) -> None:
        while self._entries and next(iter(self._entries.values()))[1] + self._keep_s <= now:
            self._entries.popitem(last=False)
