"""The process that decodes image files: ``python -m meshd.chain.vision.decoder FD``.

Files are untrusted, so this process does nothing else, has limited memory, and is killed if it takes too long. Before
decoding any pixels, it checks the size in the header against the memory that the node can spare.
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
from meshd.inference.text.worker.serve import RequestHandler, serve

if TYPE_CHECKING:
    from PIL.Image import Image as PillowImage

FORMATS: Final = ("PNG", "JPEG", "WEBP", "AVIF", "GIF", "BMP")
MAX_PIXELS: Final = 64_000_000
# JPEG files have a higher pixel limit, because phone cameras have up to 200 megapixels.
MAX_JPEG_PIXELS: Final = 256_000_000
# Images with a larger aspect ratio than this are rejected, because their short side would be scaled to zero.
MAX_ASPECT: Final = 200
MAX_OUTPUT_PIXELS: Final = 2048 * 2048  # Images are downscaled to this size, since no projector uses more pixels.
MAX_MEMORY_BYTES: Final = 1280 << 20
# An error has this value in ``param`` if decoding the image needs more memory than was allowed.
NEEDS_MEMORY: Final = "memory"
_PROCESS_BYTES: Final = 32 << 20  # Python and Pillow themselves use this much memory.
# Decoding an image in these formats takes this many bytes per pixel at its peak. The WebP and AVIF decoders hold four
# copies of the pixels.
_PIXEL_BYTES: Final = {"JPEG": 4, "MPO": 4, "WEBP": 18, "AVIF": 18}
# This limits the size of a PNG's text metadata. It is generous because Photoshop stores megabytes of edit history
# there.
_METADATA_BYTES: Final = 16 << 20
# These patterns recognise unsupported file formats, so that the error message can name them.
_OTHER_FORMATS: Final = {
    "HEIC": rb"(?s).{4}ftyp(hei|mif1)",
    "TIFF": rb"II\*\0|MM\0\*",
    "PDF": rb"%PDF",
    "a web page": rb"(?i)\s*<(!doctype )?html",
    "SVG": rb"(?s).{0,256}<svg",
}
_EXIF_ORIENTATION_TAG: Final = 0x0112
_TRANSPOSE_BY_ORIENTATION: Final = dict[object, str](
    enumerate(
        ("FLIP_LEFT_RIGHT", "ROTATE_180", "FLIP_TOP_BOTTOM", "TRANSPOSE", "ROTATE_270", "TRANSVERSE", "ROTATE_90"), 2
    )
)


def decode(data: bytes, memory_bytes: int = MAX_MEMORY_BYTES) -> messages.Pixels:
    """Decode an image file into at most `MAX_OUTPUT_PIXELS` upright, opaque pixels.

    Raises CallerError, whose ``param`` is `NEEDS_MEMORY` if decoding would take more than ``memory_bytes``.
    """
    from PIL import Image, UnidentifiedImageError  # noqa: PLC0415  # Pillow may not be installed

    try:
        image = _opened(data)
        full_size = image.size
        _check_size(image)
        image.draft(None, _output_size(*image.size))  # This lets a JPEG be decoded at 1/2, 1/4 or 1/8 scale.
        _check_memory(image, full_size, len(data), min(memory_bytes, MAX_MEMORY_BYTES))
        image.load()
        orientation = _orientation(image)
        if image.mode.startswith("I"):
            image = _grey_of_8_bits(image)
        mode = "RGBA" if image.has_transparency_data else "RGB"
        image = image if image.mode == mode else image.convert(mode)
        image = image.resize(_output_size(*image.size), Image.Resampling.LANCZOS, reducing_gap=2)
        if mode == "RGBA":
            image = Image.alpha_composite(Image.new(mode, image.size, _background(image)), image).convert("RGB")
        if orientation in _TRANSPOSE_BY_ORIENTATION:
            image = image.transpose(Image.Transpose[_TRANSPOSE_BY_ORIENTATION[orientation]])
        return messages.Pixels(image.width, image.height, image.tobytes())
    except UnidentifiedImageError:
        raise CallerError(_unidentified(data)) from None
    except MemoryError:
        raise CallerError("the image takes too much memory to unpack") from None
    except (OSError, ValueError, SyntaxError, EOFError, RuntimeError) as error:
        raise CallerError(f"the image is cut off or damaged: {error}") from None


def _opened(data: bytes) -> PillowImage:
    """Open an image, reading only its header. Like image viewers, this ignores bad checksums in PNG metadata."""
    from PIL import AvifImagePlugin, Image, ImageFile, PngImagePlugin  # noqa: PLC0415  # Pillow may not be installed

    Image.MAX_IMAGE_PIXELS = None  # `_check_size` enforces the limit with a clearer error.
    PngImagePlugin.MAX_TEXT_CHUNK = PngImagePlugin.MAX_TEXT_MEMORY = _METADATA_BYTES
    AvifImagePlugin.DEFAULT_MAX_THREADS = 1  # More thread stacks would count against the memory limit.
    ImageFile.LOAD_TRUNCATED_IMAGES = True
    try:
        return Image.open(io.BytesIO(data), formats=FORMATS)
    finally:
        ImageFile.LOAD_TRUNCATED_IMAGES = False  # Truncated pixel data must still be an error.


def _background(image: PillowImage) -> str:
    """Return a background colour that contrasts with the pixels bordering transparent areas.

    It is white by default, black if some of those pixels are light, and grey if there are both light and dark ones.
    """
    from PIL import ImageChops, ImageFilter  # noqa: PLC0415  # Pillow may not be installed

    alpha = image.getchannel("A")
    is_visible = alpha.point(lambda level: 255 * (level >= 32))
    is_near_clear = alpha.filter(ImageFilter.BoxBlur(1)).point(lambda level: 255 * (level < 224))
    counts = image.convert("L").histogram(ImageChops.darker(is_visible, is_near_clear))
    few = sum(counts) // 20
    if sum(counts[192:]) <= few:
        return "white"
    return "black" if sum(counts[:64]) <= few else "grey"


def _orientation(image: PillowImage) -> object:
    """Return the image's EXIF orientation, or None if it is missing or unreadable. Errors in other tags are ignored."""
    try:
        return image.getexif().get(_EXIF_ORIENTATION_TAG)
    except (SyntaxError, ValueError, struct.error):
        return None


def _grey_of_8_bits(image: PillowImage) -> PillowImage:
    """Convert a 16-bit greyscale image to 8 bits. Pillow would clip the values instead of scaling them."""
    levels = [level >> 8 for level in range(1 << 16)]
    if (transparent := image.info.pop("transparency", None)) is not None:
        levels[transparent] = 255
    return image.convert("I").point(levels, "L")


def _check_memory(image: PillowImage, full_size: tuple[int, int], file_bytes: int, memory_bytes: int) -> None:
    """Raise CallerError if decoding the image is estimated to need more than ``memory_bytes`` at its peak."""
    pixels = image.width * image.height
    kept = min(pixels, MAX_OUTPUT_PIXELS)
    each = _PIXEL_BYTES.get(image.format or "", 8 if image.has_transparency_data or image.mode.startswith("I") else 5)
    scaling = 4 * math.isqrt(pixels * kept) + 12 * kept
    needed = _PROCESS_BYTES + 2 * file_bytes + each * pixels + scaling
    if image.info.get("progressive"):  # A progressive JPEG is buffered at full size, whatever the output size.
        needed += 2 * len(image.getbands()) * math.prod(full_size)
    if needed > memory_bytes:
        raise CallerError(
            f"the image has {full_size[0]} x {full_size[1]} pixels and takes {needed >> 20} MB to unpack, of which "
            f"this device can spare {memory_bytes >> 20}: scale it down, or send it as a plain JPEG",
            param=NEEDS_MEMORY,
        )


def _check_size(image: PillowImage) -> None:
    width, height = image.size
    most = MAX_JPEG_PIXELS if image.format in ("JPEG", "MPO") else MAX_PIXELS
    if width * height > most:
        raise CallerError(f"the image has {width} x {height} pixels, and at most {most:,} are allowed")
    if max(width, height) > MAX_ASPECT * min(width, height):
        raise CallerError(
            f"the image has {width} x {height} pixels: a side may be at most {MAX_ASPECT} times the other"
        )


def _output_size(width: int, height: int) -> tuple[int, int]:
    scale = min(1.0, math.sqrt(MAX_OUTPUT_PIXELS / (width * height)))
    return int(width * scale), int(height * scale)


def _unidentified(data: bytes) -> str:
    known = "PNG, JPEG, WebP, AVIF, GIF or BMP"
    if other := next((name for name, beginning in _OTHER_FORMATS.items() if re.match(beginning, data)), None):
        return f"the image is {other}: convert it to {known}"
    return f"the image is not {known}, or its beginning is cut off or damaged"


def _load() -> RequestHandler:
    try:
        import PIL.Image  # noqa: F401, PLC0415  # some platforms have no wheel
    except ImportError:
        raise ModelRefused("this device cannot read images without Pillow: pip install pillow") from None
    return _answer


def _answer(request: messages.TextRequest) -> messages.TextAnswer:
    if not isinstance(request, messages.DecodePicture):
        raise TypeError(f"{type(request).__name__} is no request for the decoder")
    return decode(request.data, request.memory_bytes)


if __name__ == "__main__":
    sys.exit(serve(sys.argv[1], _load, memory_bytes=MAX_MEMORY_BYTES, temporary=True))
