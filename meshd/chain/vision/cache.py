"""A node's image cache, so that later turns need not encode an image again. Times are monotonic seconds."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from meshd.chain.vision.messages import Look
from meshd.inference.images import PictureLayout
from meshd.inference.text.messages import Pixels

_ID_BYTES: Final = 40  # One token id in a Python tuple takes this much memory.


@dataclass(frozen=True, slots=True)
class CachedImage:
    """A cached image: its token layout, and optionally its embeddings (``rows``) or decoded ``pixels``."""

    layout: PictureLayout
    rows: bytes = b""
    pixels: Pixels | None = None

    @property
    def size_bytes(self) -> int:
        return _ID_BYTES * len(self.layout.ids) + len(self.rows) + (len(self.pixels.rgb) if self.pixels else 0)


class ImageCache:
    """An LRU cache of images, keyed by projector, tenant and hash. Entries expire ``keep_s`` after their last use."""

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._entries: OrderedDict[tuple[str, str, str], tuple[CachedImage, float]] = OrderedDict()

    def get(self, look: Look, now: float) -> CachedImage | None:
        self.expire(now)
        key = look.projector, look.tenant, look.sha256
        if (found := self._entries.pop(key, None)) is None:
            return None
        self._entries[key] = found[0], now
        return found[0]

    def put(self, look: Look, picture: CachedImage, now: float, budget_bytes: int) -> None:
        """Store an image, and evict the oldest ones beyond ``budget_bytes``.

        Pixels are evicted before embeddings, which are far more expensive to recompute.
        """
        key = look.projector, look.tenant, look.sha256
        self._entries.pop(key, None)
        self._entries[key] = picture, now
        over = sum(each.size_bytes for each, _ in self._entries.values()) - budget_bytes
        for old, (each, used) in list(self._entries.items()):
            if over > 0 and each.pixels is not None:
                self._entries[old] = CachedImage(each.layout), used
                over -= len(each.pixels.rgb)
        while over > 0:
            over -= self._entries.popitem(last=False)[1][0].size_bytes
        self.expire(now)

    def expire(self, now: float) -> None:
        while self._entries and next(iter(self._entries.values()))[1] + self._keep_s <= now:
            self._entries.popitem(last=False)
