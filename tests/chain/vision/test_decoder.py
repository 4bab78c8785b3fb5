"""Picture files as people have them, and as attackers make them."""

import io
import struct
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from PIL import Image, ImageOps, PngImagePlugin

from meshd.chain.vision.decoder import MAX_OUTPUT_PIXELS, NEEDS_MEMORY, decode
from meshd.errors import CallerError
from tests.chain.vision.tiny import bomb, noise, saved

KINDS = ["PNG", "JPEG", "WEBP", "AVIF", "GIF", "BMP"]
FILES = {kind: saved(noise(), kind) for kind in KINDS}


def first_pixel(data):
    return tuple(decode(data).rgb[:3])


@pytest.mark.parametrize("kind", KINDS)
def test_each_format_is_read_and_a_cut_file_is_named(kind):
    assert first_pixel(saved(Image.new("RGB", (16, 16), (200, 40, 40)), kind)) == pytest.approx((200, 40, 40), abs=3)
    with pytest.raises(CallerError, match="cut off"):
        decode(FILES[kind][: len(FILES[kind]) // 2])


@pytest.mark.parametrize("kind", ["JPEG", "WEBP", "PNG", "AVIF"])
def test_a_photo_is_turned_as_its_exif_says(kind):
    image, exif = Image.new("RGB", (64, 32), "white"), Image.Exif()
    image.paste("black", (0, 16, 32, 32))
    exif[0x0112] = 6  # a quarter turn to the right brings the lower left corner up
    pixels = decode(saved(image, kind, exif=exif))
    assert (pixels.width, pixels.height) == (32, 64)
    assert (pixels.rgb[0], pixels.rgb[-1]) == pytest.approx((0, 255), abs=10)


@pytest.mark.parametrize("orientation", range(10))
def test_every_orientation_is_that_of_pillow(orientation):
    exif = Image.Exif()
    exif[0x0112] = orientation
    file = saved(noise(), exif=exif)
    assert decode(file).rgb == ImageOps.exif_transpose(Image.open(io.BytesIO(file))).tobytes()


def test_a_photo_is_turned_although_another_tag_has_the_wrong_type():
    tags = struct.pack("<HHI4sHHI4s", 0x0112, 3, 1, b"\6", 0x011A, 2, 3, b"72")  # the resolution as text
    exif = b"Exif\0\0II*\0\x08\0\0\0\2\0" + tags + bytes(4)
    assert decode(saved(Image.new("RGB", (64, 32)), "JPEG", exif=exif)).width == 32


@pytest.mark.parametrize("kind", ["JPEG", "WEBP", "PNG"])
@pytest.mark.parametrize("exif", [b"Exif\0\0of no camera", b"Exif\0\0II*\0"])
def test_unreadable_exif_does_not_spoil_a_picture(kind, exif):
    assert decode(saved(noise(), kind, exif=exif)) == decode(FILES[kind])


def test_megabytes_of_an_editors_history_do_not_spoil_a_picture():
    history = PngImagePlugin.PngInfo()
    history.add_itxt("XML:com.adobe.xmp", "<rdf:li/>" * 200_000, zip=True)
    assert decode(saved(noise(), pnginfo=history)) == decode(FILES["PNG"])


@pytest.mark.parametrize(("transparent", "seen"), [(0x8000, 255), (0x80, 128)])
def test_the_transparent_grey_is_one_of_16_bits(transparent, seen):
    assert first_pixel(saved(Image.new("I;16", (8, 8), 0x8000), transparency=transparent)) == (seen,) * 3


@pytest.mark.parametrize(
    ("image", "kind", "seen"),
    [
        (Image.new("RGBA", (8, 8), (0, 0, 0, 0)), "PNG", 255),
        (Image.new("LA", (8, 8), (0, 0)), "PNG", 255),
        (Image.new("I;16", (8, 8), 0x8000), "PNG", 128),
        (Image.new("CMYK", (8, 8), (0, 0, 0, 255)), "JPEG", 0),
    ],
)
def test_other_kinds_of_pixels_look_as_in_a_viewer(image, kind, seen):
    assert first_pixel(saved(image, kind)) == pytest.approx((seen,) * 3, abs=2)


@pytest.mark.slow
def test_a_photo_of_48_megapixels_is_scaled_down():
    pixels = decode(saved(Image.new("L", (8000, 6000), 90), "JPEG"))
    assert 0.99 * MAX_OUTPUT_PIXELS < pixels.width * pixels.height <= MAX_OUTPUT_PIXELS
    assert pixels.width / pixels.height == pytest.approx(4 / 3, abs=0.01)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (bomb(), "100000 x 100000 pixels, and at most 64,000,000"),
        (saved(Image.new("L", (3000, 1))), "at most 200 times"),
        (b"\0\0\0\x18ftypheic" + bytes(40), "is HEIC"),
        (saved(noise(), "TIFF"), "is TIFF"),
        (b"<!DOCTYPE html><svg>", "is a web page"),
        (b"", "is not PNG"),
    ],
    ids=["bomb", "strip", "heic", "tiff", "page", "empty"],
)
def test_what_cannot_be_read_is_refused_with_the_cause(data, why):
    with pytest.raises(CallerError, match=why):
        decode(data)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@settings(max_examples=150, deadline=None)
@given(st.sampled_from(KINDS), st.dictionaries(st.integers(0, 200), st.integers(0, 255), max_size=3))
def test_a_damaged_file_is_read_or_refused(kind, changes):
    data = bytearray(FILES[kind])
    for at, byte in changes.items():
        data[at] = byte
    with suppress(CallerError):
        pixels = decode(bytes(data))
        assert len(pixels.rgb) == 3 * pixels.width * pixels.height > 0


@pytest.mark.slow
def test_a_phones_photo_of_108_megapixels_is_read_in_little_memory():
    assert decode(saved(Image.new("L", (12000, 9000), 90), "JPEG"), 192 << 20).rgb[0] == 90


@pytest.mark.parametrize(("kind", "options"), [("WEBP", {"method": 0}), ("PNG", {}), ("JPEG", {"progressive": True})])
def test_a_picture_that_needs_more_memory_than_there_is_is_refused_unpacked(kind, options):
    with pytest.raises(CallerError, match=r"3000 x 2000 pixels and takes \d+ MB") as refusal:
        decode(saved(Image.new("L", (3000, 2000)), kind, **options), 100 << 20)
    assert refusal.value.param == NEEDS_MEMORY


def test_a_wrong_checksum_of_a_comment_does_not_spoil_a_picture():
    comment = PngImagePlugin.PngInfo()
    comment.add_text("Comment", "first")
    assert decode(saved(noise(), pnginfo=comment).replace(b"first", b"other")) == decode(FILES["PNG"])


@pytest.mark.parametrize(
    ("inks", "background"), [(["white"], 0), (["black"], 255), (["red"], 255), (["white", "black"], 128)]
)
def test_what_is_drawn_on_transparency_stands_out(inks, background):
    image = Image.new("RGBA", (40, 20), (255, 255, 255, 0))
    for at, ink in enumerate(inks):
        image.paste(ink, (5 + 20 * at, 5, 15 + 20 * at, 15))
    assert first_pixel(saved(image)) == (background,) * 3
