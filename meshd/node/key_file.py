"""The API keys of ``--api-key-file``, which is reloaded while the node runs so that deleting a line withdraws its key."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import trio

from meshd import user_text
from meshd.api.http.guards import ApiKey, parse_key_file, parse_key_line
from meshd.errors import LocalError, UsageError
from meshd.eventlog import EventLog

# The API key file is checked for changes at this interval.
POLL_S: Final = 1.0


class KeyFileWatch:
    """Keeps ``keys`` in sync with a key file. Raises UsageError or LocalError if the file is invalid at startup.

    After startup, invalid lines are skipped, so that a typo neither keeps a revoked key valid nor locks out other
    clients. Deleting the file revokes all its keys, and an unreadable file changes nothing. Each problem is logged
    once.
    """

    def __init__(self, path: Path | None, log: EventLog) -> None:
        self._log = log
        text = "" if path is None else _read(path)
        self.keys = tuple(parse_key_file(text, str(path)))
        self._applied: str | None = text
        # Only regular files are watched, because a pipe can be read only once.
        self._path = path if path is not None and path.is_file() else None

    async def run(self) -> None:
        """Poll the API key file until cancelled.

        A change is applied only after two consecutive polls agree, because editors briefly empty or rename a file while
        saving it.
        """
        if self._path is None:
            return
        previous = self._applied
        problem = ""
        while True:
            await trio.sleep(POLL_S)
            try:
                text = await trio.to_thread.run_sync(_read_if_present, self._path, abandon_on_cancel=True)
            except LocalError as error:
                if error.message != problem:
                    self._warn(f"{error.message}; its previous keys stay valid")
                problem = error.message
                continue
            if text == previous and text != self._applied:
                self._apply(text)
            previous = text
            problem = ""

    def _apply(self, text: str | None) -> None:
        keys: list[ApiKey] = []
        problems: list[str] = []
        lines = list(user_text.entries(text or ""))
        for number, line in lines:
            try:
                keys += parse_key_line(line, f"{self._path} line {number}")
            except UsageError as error:
                problems.append(error.message)
        self.keys = tuple(keys)
        self._applied = text
        if text is None:
            self._warn(f"--api-key-file {self._path} is missing, so its keys are withdrawn")
        elif problems:
            self._warn(f"{problems[0]}; only the valid lines are in use")
        else:
            self._log.emit("key", text=f"reloaded {self._path}: {len(lines)} accepted")

    def _warn(self, text: str) -> None:
        self._log.emit("key", level="warning", text=text)


def _read(path: Path) -> str:
    try:
        return user_text.read(path)
    except OSError as error:
        raise LocalError(f"--api-key-file {path}: {error.strerror or error}") from error
    except user_text.Unreadable as error:
        raise LocalError(f"--api-key-file {path}: {error}") from error


def _read_if_present(path: Path) -> str | None:
    try:
        return _read(path)
    except LocalError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            return None
        raise
