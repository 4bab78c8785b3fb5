"""The format of the progress lines that a job writes to stderr.

If `JSON_LINES` is set in its environment, a job writes progress and warnings as one JSON object per line, so the daemon
need not parse numbers out of text.
"""

from __future__ import annotations

import os
from typing import Final

import msgspec

JSON_LINES: Final = "MESHD_JSON_LINES"


class JobLine(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of a job's stderr. ``text`` is the human-readable form."""

    text: str
    stage: str = ""  # A progress line names the job's current step here. Other lines leave it empty.
    percent: int = 0
    size_mb: int = 0  # The current step processes this much data in total. The value is 0 if that is unknown.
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
