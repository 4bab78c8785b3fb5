"""Turns a device's name into a valid node name. Pure, and of the standard library only.

Names are ASCII: every release refuses an advert with another, and they stand in HTTP headers and host names.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from meshd import user_text

# Latin letters that Unicode does not take apart.
_LETTERS: Final = {"ß": "ss", "æ": "ae", "œ": "oe", "ø": "o", "ł": "l", "đ": "d", "ð": "d", "þ": "th", "\u0131": "i"}
_SPELLINGS: Final = str.maketrans(
    _LETTERS | {key.upper(): text.title() for key, text in _LETTERS.items() if key != "ß"}
)


def spelled(text: str) -> str:
    """Return a device's name in the characters of a node's name. A valid name stays as it is.

    ``Jürgen's MacBook`` is ``Jurgens-MacBook``. Other scripts become Punycode, as in host names: ``客厅`` is ``xn--imrr2q``.
    """
    name = re.sub(r"['\u2019]", "", user_text.plain(text))
    return ".".join(map(_spelled_label, name.split(".")))


def _spelled_label(label: str) -> str:
    latin = re.sub(r"[\u0300-\u036f]", "", unicodedata.normalize("NFD", label)).translate(_SPELLINGS)
    in_ascii = latin if latin.isascii() else f"xn--{label.lower().encode('punycode').decode()}"
    return re.sub(r"[^A-Za-z0-9_-]", "-", in_ascii)
