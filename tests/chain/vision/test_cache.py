"""What a node remembers of pictures."""

from meshd.chain.vision.cache import CachedImage, ImageCache
from meshd.chain.vision.messages import Look
from meshd.inference.images import PictureLayout, PictureSpan
from meshd.inference.text.messages import Pixels

LAYOUT = PictureLayout((0,), (PictureSpan(0, 1),))
ENCODED, WAITING = CachedImage(LAYOUT, bytes(1000)), CachedImage(LAYOUT, pixels=Pixels(1, 1, bytes(1000)))
A, B, C, D = (Look("p", "tenant", name) for name in "abcd")


def test_pixels_give_way_first_and_then_the_rows_that_were_used_longest_ago():
    cache = ImageCache(60.0)
    for look, picture in ((A, ENCODED), (B, WAITING), (C, ENCODED)):
        cache.put(look, picture, 0.0, 2500)
    assert (cache.get(B, 1.0), cache.get(A, 1.0)) == (CachedImage(LAYOUT), ENCODED)
    cache.put(D, ENCODED, 2.0, 2500)
    assert [cache.get(look, 3.0) for look in (A, C, D)] == [ENCODED, None, ENCODED]


def test_a_picture_is_kept_for_its_tenant_and_for_a_time():
    cache = ImageCache(60.0)
    cache.put(A, ENCODED, 0.0, 2500)
    assert cache.get(Look("p", "another", "a"), 1.0) is None
    assert [cache.get(A, now) for now in (59.0, 118.0, 178.0)] == [ENCODED, ENCODED, None]
