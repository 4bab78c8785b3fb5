"""Converts a device name to a valid node name, using only the standard library.

Node names are ASCII, because every release rejects advertisements with other names, and because they appear in HTTP
headers and host names.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from meshd import user_text

# These Latin letters have no Unicode decomposition, so they are transliterated explicitly.
_LETTERS: Final = {"ß": "ss", "æ": "ae", "œ": "oe", "ø": "o", "ł": "l", "đ": "d", "ð": "d", "þ": "th", "\u0131": "i"}
_SPELLINGS: Final = str.maketrans(
    _LETTERS | {key.upper(): text.title() for key, text in _LETTERS.items() if key != "ß"}
)


def spelled(text: str) -> str:
    """Transliterate a device name to a node name. A valid name is returned unchanged.

    ``Jürgen's MacBook`` becomes ``Jurgens-MacBook``. Other scripts use Punycode, as in host names: ``客厅`` becomes
    ``xn--imrr2q``.
    """
    name = re.sub(r"['\u2019]", "", user_text.plain(text))
    return ".".join(map(_spelled_label, name.split(".")))


def _spelled_label(label: str) -> str:
    latin = re.sub(r"[\u0300-\u036f]", "", unicodedata.normalize("NFD", label)).translate(_SPELLINGS)
    in_ascii = latin if latin.isascii() else f"xn--{label.lower().encode('punycode').decode()}"
    return re.sub(r"[^A-Za-z0-9_-]", "-", in_ascii)
