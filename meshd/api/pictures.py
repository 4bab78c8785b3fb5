"""The pictures of one request, from the parts of its messages to the rows of its prompt.

A picture passes the chat template as a word that nobody can guess, and the tokenizer puts the picture's ids in that word's place.
Its rows are made last, when the prompt is known to fit. A picture is always in the request itself: no URL is ever fetched.
"""

from __future__ import annotations

import binascii
import io
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import unquote_to_bytes

import trio

from meshd.api.fields import Fields
from meshd.api.notes import ORIGIN, Notes
from meshd.errors import CallerError, UnsupportedParameter
from meshd.inference.pictures import MAX_FILE_BYTES, Picture, PromptPictures, Vision, place_pictures
from meshd.inference.text.text import Text

PICTURE_BODY_BYTES: Final = MAX_FILE_BYTES * 3 // 2  # base64 takes a third more
MAX_PICTURES: Final = 128
_BLIND: Final = "this model reads only text. Pictures need a GGUF model with a projector (mmproj), such as SmolVLM"
_OWN: Final = "an assistant's message cannot hold a picture"
_NOT_DIGITS: Final = re.compile(r"\D+")
_DATA_URL: Final = re.compile(r"(?:\s{0,80}data:[^,]{0,200}base64 ?,){1,2}", re.IGNORECASE)  # some apps add it twice
_URL: Final = re.compile(r"[A-Za-z][\w+.-]{0,20}:")
_PIECE_CHARS: Final = 256 << 10  # about a millisecond, for which the interpreter does nothing else
_URL_SAFE: Final = bytes.maketrans(b"-_", b"+/")


@dataclass(frozen=True, slots=True)
class _Given:
    """``spare`` holds the notes if a note may stand for the picture."""

    text: str
    param: str
    kind: str
    spare: Notes | None


class RequestPictures:
    """``vision`` is None for a model that sees nothing."""

    def __init__(self, vision: Vision | None = None, tenant: str = "") -> None:
        self._vision, self._tenant = vision, tenant
        self._word = f"picture{secrets.token_hex(8)}"
        self._given: dict[str, _Given] = {}
        self._ids: dict[str, Sequence[int]] = {}
        self._pictures: list[Picture] = []

    def mark(self, part: Fields, place: str, notes: Notes | None, *, role: str, asked: bool) -> str:
        """The word or the note that stands for the picture at ``place``. Raises CallerError.

        A picture that the user has just ``asked`` about is refused if the model cannot see it. One of a tool, or further back,
        becomes a note: the client would send it again with every turn.
        """
        kind, param = part.text("type"), part.text(ORIGIN)[:200] or place
        spare = notes if notes is not None and notes.under_way and not asked else None
        if self._vision is None or role == "assistant":  # an answer is computed row by row, and a picture cannot be
            if spare is None:
                raise UnsupportedParameter(f"{param}: {_BLIND if self._vision is None else _OWN}", param=param)
            return spare.for_kind(kind, param)
        source = part.get("source" if kind == "image" else "image_url")
        text = (source.get("url") or source.get("data")) if isinstance(source, dict) else source
        word = self._word + _NOT_DIGITS.sub("n", place)  # the next turn is foreseen from the same messages
        self._given[word] = _Given(text if isinstance(text, str) else "", param, kind, spare)
        if len(self._given) > MAX_PICTURES:
            raise CallerError(f"a request may have at most {MAX_PICTURES} pictures", param=param)
        return word

    async def ids(self, text: Text) -> dict[str, Sequence[int]]:
        """The ids that each word stands for. Raises CallerError, and what `Vision` raises."""
        for word, given in self._given.items():
            if word not in self._ids and self._vision is not None:
                try:
                    picture = await self._vision.describe(
                        self._tenant, await trio.to_thread.run_sync(_file, given.text)
                    )
                except CallerError as error:
                    if given.spare is None:
                        raise type(error)(f"{given.param}: {error.message}", param=given.param) from None
                    given.spare.name(f"content.{given.kind}")
                    self._ids[word] = _own(
                        await text.encode(f"[{given.kind} left out: {error.message}]"), await text.encode("")
                    )
                else:
                    self._ids[word] = picture.ids
                    self._pictures.append(picture)
        return self._ids

    async def of(self, prompt: Sequence[int]) -> PromptPictures:
        """Encode those pictures that are in ``prompt``."""
        if self._vision is None or not self._pictures:
            return PromptPictures()
        return await place_pictures(prompt, self._pictures, self._vision.rows)


def _own(ids: Sequence[int], added: Sequence[int]) -> list[int]:
    """A text's ids without those that the tokenizer adds to any."""
    return [token for token in ids if token not in added]


def _file(text: str) -> bytes:
    """The bytes of a ``data:`` URL, or of bare base64. Raises CallerError."""
    header = _DATA_URL.match(text)
    if not text or (header is None and _URL.match(text)):
        raise UnsupportedParameter(
            "send the picture itself, in base64 or as a data: URL; a node fetches no URL or file"
        )
    file, rest = io.BytesIO(), b""
    try:
        for at in range(header.end() if header else 0, len(text), _PIECE_CHARS):
            rest = unquote_to_bytes(rest + text[at : at + _PIECE_CHARS].encode("ascii"))
            rest = rest.translate(_URL_SAFE, b" \t\r\n=")
            whole = max(len(rest) - 2, 0) // 4 * 4  # the last two may be the beginning of an escape such as %2B
            file.write(binascii.a2b_base64(rest[:whole], strict_mode=True))
            rest = rest[whole:]
        file.write(binascii.a2b_base64(rest + b"=" * (-len(rest) % 4), strict_mode=True))
    except ValueError:
        raise CallerError("the picture is not in base64, or is cut off") from None
    if file.tell() > MAX_FILE_BYTES:
        raise CallerError(f"the picture has {file.tell() >> 20} MB, and at most {MAX_FILE_BYTES >> 20} MB are allowed")
    return file.getvalue()
