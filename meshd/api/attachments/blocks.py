"""Parses a message's content blocks into text, images and other files. This module does no I/O.

APIs and agents use different names for the same content, and new names keep appearing. Blocks are therefore classified
by their fields instead of their ``type``. A block with no readable content is replaced by a placeholder note (see
`notes.py`).
"""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from meshd.api.attachments.notes import MEDIA_KIND, Notes
from meshd.api.fields import Fields, shown
from meshd.errors import CallerError

# In a translated block, this field stores the block's path in the client's original request.
_ORIGINAL_PARAM_FIELD: Final = "meshd_param"
# The "type" field of a content block must match this pattern.
_KIND: Final = re.compile(r"[\w.-]{1,48}", re.ASCII)
_TEXT_KINDS: Final = ("text", "input_text", "output_text", "refusal")

# Content blocks store their data under the following field names in the OpenAI, Anthropic and Google APIs, MCP,
# LangChain and Vercel's AI SDK.
_CONTAINER_FIELDS: Final = ("source", "file", "image_url", "image", "resource", "inline_data", "inlineData")
_FILE_FIELDS: Final = ("data", "file_data", "blob", "base64", "url", "image_url", "image", "file_url", "document_url")
_MEDIA_TYPE_FIELDS: Final = ("media_type", "mediaType", "mime_type", "mimeType")
_TEXT_FIELDS: Final = ("text", "refusal")
# The text of these fields is put in the prompt before the block's content.
_LABEL_FIELDS: Final = ("title", "filename", "source", "url", "uri", "context", "stdout", "stderr")
# Fields that match this pattern are omitted when an unknown block is put in the prompt as JSON.
_METADATA_FIELD: Final = re.compile(
    r"type|(.*_)?id|index|status|signature|encrypted.*|cache_control|citations|annotations|_meta"
)
_IMAGE_BASE64_PREFIXES: Final = ("iVBORw0K", "/9j/", "R0lGOD")  # These are the PNG, JPEG and GIF signatures in base64.
_DATA_URL: Final = re.compile(r"\s{0,80}data:([\w/+.-]{0,100})[^,]{0,200},", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Attachment:
    """An image or other file attached to a message.

    ``kind`` is the content block's type, and ``param`` is its path in the request. ``data`` should be base64 or a
    ``data:`` URL.
    """

    kind: str
    param: str
    data: str
    is_image: bool

    def as_block(self) -> dict[str, Any]:
        """Return the attachment as a content block that can be forwarded to another entry node.

        Images use the field names that older releases understand.
        """
        media_type = "image/*" if self.is_image else "application/octet-stream"
        holder = "source" if self.kind == "image" or not self.is_image else "image_url"
        return {
            "type": self.kind,
            holder: {"data": self.data, "media_type": media_type},
            _ORIGINAL_PARAM_FIELD: self.param,
        }


Part = str | Attachment


def read_content(fields: Fields, name: str, notes: Notes) -> list[Part]:
    """Parse a content field (a text, a block or a list of them) into texts and attachments. Raises CallerError."""
    value = fields.get(name)
    param = fields.param(name)
    if isinstance(value, list):
        return [part for at, block in enumerate(value) for part in read_block(block, f"{param}[{at}]", notes)]
    return [] if value is None else read_block(value, param, notes)


def read_images(message: Fields) -> list[Part]:
    """Return the attachments in a message's Ollama-style ``images`` field. Raises CallerError."""
    images = message.get("images") or []
    param = message.param("images")
    if not isinstance(images, list) or not all(isinstance(image, str | dict) for image in images):
        raise CallerError(f"{param} must be a list of images in base64, not {shown(images)}", param=param)
    files = (image if isinstance(image, str) else _first(_flat(image), _FILE_FIELDS) for image in images)
    return [Attachment("image", f"{param}[{at}]", data, is_image=True) for at, data in enumerate(files)]


def read_block(block: object, param: str, notes: Notes) -> list[Part]:
    """Parse one content block into text and attachments.

    A malformed block raises CallerError, unless it belongs to an earlier turn, where it becomes a placeholder.
    """
    try:
        return _parts(block, param, notes)
    except CallerError:
        if not notes.in_history:
            raise
        return [notes.for_kind("block", param, "it is malformed")]


def _parts(block: object, param: str, notes: Notes) -> list[Part]:
    if isinstance(block, str):
        return [block]
    if not isinstance(block, dict) or not _is_block(block):
        if not notes.under_way:
            raise CallerError(f"{param} must be a text or an object with a type, not {shown(block)}", param=param)
        return [_as_json(block)]  # A tool result can be arbitrary JSON.
    kind = block.get("type") or "block"
    if not isinstance(kind, str) or not _KIND.fullmatch(kind):
        raise CallerError(f"{param}.type must name a type, not {shown(kind)}", param=f"{param}.type")
    fields = Fields(block, f"{param}.")
    is_odd_text = "content" in block or (notes.under_way and isinstance(block.get("text"), dict | list))
    if kind in _TEXT_KINDS and not is_odd_text:
        return [fields.text("text") or fields.text("refusal")]
    if kind == "tool_reference":
        notes.name(f"content.{kind}")
        return [f"[The tool {fields.text('tool_name')} is available.]"]
    return _readable_parts(block, kind, _first(block, (_ORIGINAL_PARAM_FIELD,))[:200] or param, notes) or [
        notes.for_kind(kind, param)
    ]


def _is_block(value: Mapping[str, Any]) -> bool:
    """Whether an object is a content block. Google's and Bedrock's blocks have no type, and only one field."""
    return "type" in value or (len(value) == 1 and not value.keys().isdisjoint((*_CONTAINER_FIELDS, *_TEXT_FIELDS)))


def _readable_parts(block: Mapping[str, Any], kind: str, param: str, notes: Notes) -> list[Part]:
    """Return the readable texts and attachments of a content block, preceded by its labels."""
    flat = _flat(block)
    is_plain = "text" in (flat.get("type"), flat.get("source_type"))
    text = _first(flat, (*_TEXT_FIELDS, "data") if is_plain else _TEXT_FIELDS)
    attachment = None if is_plain else _attachment(flat, kind, param)
    if attachment is not None and attachment.is_image:
        return [attachment, text] if text else [attachment]
    parts: list[Part] = [text] if text else []
    if attachment is not None and not text:
        parts.append(attachment)
    parts += read_content(Fields(flat, f"{param}."), "content", notes)
    if parts:
        labels = (_first(flat, (name,)) for name in _LABEL_FIELDS)
        file = attachment.data if attachment else ""
        return [*(label for label in labels if label not in ("", file)), *parts]
    rest = {name: value for name, value in block.items() if value and not _METADATA_FIELD.fullmatch(name)}
    is_opaque = bool(MEDIA_KIND.search(kind)) or "redacted" in kind
    return [_as_json(rest)] if rest and not is_opaque else []


def _flat(block: Mapping[str, Any]) -> dict[str, Any]:
    """Flatten a content block by merging in the nested object that holds its file or text."""
    inner: Mapping[str, Any] = next(
        (block[name] for name in _CONTAINER_FIELDS if isinstance(block.get(name), dict)), {}
    )
    return {**block, **inner}


def _attachment(flat: Mapping[str, Any], kind: str, param: str) -> Attachment | None:
    data = _first(flat, _FILE_FIELDS)
    url = _DATA_URL.match(data)
    media_type = (_first(flat, _MEDIA_TYPE_FIELDS) or (url[1] if url else "")).lower()
    has_image_signature = data.startswith(_IMAGE_BASE64_PREFIXES, url.end() if url else 0)
    is_drawing = media_type.startswith("image/svg")  # An SVG file is treated as text.
    if has_image_signature or "image" in kind or (media_type.startswith("image/") and not is_drawing):
        is_pdf = media_type == "application/pdf"
        return Attachment(kind, param, data, is_image=not is_pdf)
    if data and (url or media_type or MEDIA_KIND.search(kind)):
        return Attachment(kind, param, data, is_image=False)
    return None


def _first(fields: Mapping[str, Any], names: tuple[str, ...]) -> str:
    """Return the first non-empty string among the fields ``names``, or an empty string if there is none."""
    return next((value for value in map(fields.get, names) if value and isinstance(value, str)), "")


def _as_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
