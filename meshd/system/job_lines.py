"""The format of the lines that a job writes to stderr while it works.

If `JSON_LINES` is set in its environment, it writes its progress and its warnings as one JSON object a line. So a daemon that
runs it as a job reads no figures from sentences.
"""

from __future__ import annotations

import os
from typing import Final

import msgspec

JSON_LINES: Final = "MESHD_JSON_LINES"


class JobLine(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of a job's stderr. ``text`` is what a person would have been shown."""

    text: str
    stage: str = ""  # if it tells progress
    percent: int = 0
    size_mb: int = 0  # what the stage works through; 0 if that is not known
    warning: str = ""

    @classmethod
    def read(cls, line: str) -> JobLine:
        """Parse one line of a job's stderr. Libraries and tracebacks write plain text between the JSON lines."""
        try:
            return msgspec.json.decode(line, type=cls)
        except msgspec.DecodeError:
            return cls(line)

    def written(self) -> str:
        """Return the line, formatted for this process's stderr."""
        if os.environ.get(JSON_LINES):
            return msgspec.json.encode(self).decode()
        return self.text
