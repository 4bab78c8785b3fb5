"""The process that reads picture files: ``python -m meshd.vision.decoder FD``.

A file is untrusted, so this process does nothing else, has little memory, and is killed if it takes too long. The size in a
file's header is checked before any pixel is unpacked.
"""

from __future__ import annotations

import io
import math
import re
import struct
import sys
from typing import TYPE_CHECKING, Final

from meshd.errors import CallerError, ModelRefused
from meshd.inference.text import messages
from meshd.inference.text.worker.serve import Answerer, serve

if TYPE_CHECKING:
    from PIL.Image import Image as PillowImage

FORMATS: Final = ("PNG", "JPEG", "WEBP", "AVIF", "GIF", "BMP")
MAX_PIXELS: Final = 64_000_000  # the sensors of phones have 48 or 50 million
MAX_ASPECT: Final = 200  # a side of a thinner strip would be scaled to nothing
KEPT_PIXELS: Final = 2048 * 2048  # no projector looks at more
_MEMORY_BYTES: Final = 1280 << 20  # WebP takes four copies of a picture
_METADATA_BYTES: Final = 64 << 20  # of a PNG; Photoshop writes megabytes of a file's history into it
_OTHER_FORMATS: Final = {
    "HEIC": rb"(?s).{4}ftyp(hei|mif1)",
    "TIFF": rb"II\*\0|MM\0\*",
    "PDF": rb"%PDF",
    "a web page": rb"(?i)\s*<(!doctype )?html",
    "SVG": rb"(?s).{0,256}<svg",
}
_ORIENTATION: Final = 0x0112
_TURNS: Final = dict[object, str](
    enumerate(
        ("FLIP_LEFT_RIGHT", "ROTATE_180", "FLIP_TOP_BOTTOM", "TRANSPOSE", "ROTATE_270", "TRANSVERSE", "ROTATE_90"), 2
    )
)


def decode(data: bytes) -> messages.Pixels:
    """The picture upright, on white where it is transparent, and with at most `KEPT_PIXELS`. Raises CallerError."""
    from PIL import AvifImagePlugin, Image, PngImagePlugin, UnidentifiedImageError  # noqa: PLC0415  # see `_load`

    Image.MAX_IMAGE_PIXELS = None  # the check below has a better message
    PngImagePlugin.MAX_TEXT_CHUNK = _METADATA_BYTES
    AvifImagePlugin.DEFAULT_MAX_THREADS = 1  # the stacks of more would count against this process's memory
    try:
        image: Image.Image = Image.open(io.BytesIO(data), formats=FORMATS)
        _check_size(*image.size)
        image.draft(None, _kept(*image.size))  # a JPEG is then unpacked at a half or a quarter
        image.load()
        orientation = _orientation(image)
        if image.mode.startswith("I"):
            image = _grey_of_8_bits(image)
        mode = "RGBA" if image.has_transparency_data else "RGB"
        image = image if image.mode == mode else image.convert(mode)
        image = image.resize(_kept(*image.size), Image.Resampling.LANCZOS, reducing_gap=2)
        if mode == "RGBA":
            image = Image.alpha_composite(Image.new(mode, image.size, "white"), image).convert("RGB")
        if orientation in _TURNS:
            image = image.transpose(Image.Transpose[_TURNS[orientation]])
        return messages.Pixels(image.width, image.height, image.tobytes())
    except UnidentifiedImageError:
        raise CallerError(_unidentified(data)) from None
    except MemoryError:
        raise CallerError("the picture takes too much memory to unpack") from None
    except (OSError, ValueError, SyntaxError, EOFError, RuntimeError) as error:
        raise CallerError(f"the picture is cut off or damaged: {error}") from None


def _orientation(image: PillowImage) -> object:
    """EXIF's tag. Like a viewer, this minds no fault in the other tags, and takes a picture as it is if none can be read."""
    try:
        return image.getexif().get(_ORIENTATION)
    except (SyntaxError, ValueError, struct.error):
        return None


def _grey_of_8_bits(image: PillowImage) -> PillowImage:
    """Pillow would clip 16 bits instead of scaling them."""
    levels = [level >> 8 for level in range(1 << 16)]
    if (transparent := image.info.pop("transparency", None)) is not None:
        levels[transparent] = 255
    return image.convert("I").point(levels, "L")


def _check_size(width: int, height: int) -> None:
    if width * height > MAX_PIXELS:
        raise CallerError(f"the picture has {width} x {height} pixels, and at most {MAX_PIXELS:,} are allowed")
    if max(width, height) > MAX_ASPECT * min(width, height):
        raise CallerError(
            f"the picture has {width} x {height} pixels: a side may be at most {MAX_ASPECT} times the other"
        )


def _kept(width: int, height: int) -> tuple[int, int]:
    scale = min(1.0, math.sqrt(KEPT_PIXELS / (width * height)))
    return int(width * scale), int(height * scale)


def _unidentified(data: bytes) -> str:
    known = "PNG, JPEG, WebP, AVIF, GIF or BMP"
    if other := next((name for name, beginning in _OTHER_FORMATS.items() if re.match(beginning, data)), None):
        return f"the picture is {other}: convert it to {known}"
    return f"the picture is no {known}, or its beginning is cut off or damaged"


def _load() -> Answerer:
    try:
        import PIL.Image  # noqa: F401, PLC0415  # some platforms have no wheel
    except ImportError:
        raise ModelRefused("this device cannot read pictures without Pillow: pip install pillow") from None
    return _answer


def _answer(request: messages.TextRequest) -> messages.TextAnswer:
    if not isinstance(request, messages.DecodePicture):
        raise TypeError(f"{type(request).__name__} is no request for the decoder")
    return decode(request.data)


if __name__ == "__main__":
    sys.exit(serve(sys.argv[1], _load, memory_bytes=_MEMORY_BYTES, temporary=True))
