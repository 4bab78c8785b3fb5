"""One-line error messages for stderr."""

from __future__ import annotations

import errno
import os
import sys
import traceback
from pathlib import Path

_WRITE_ERRNOS = (errno.ENOSPC, errno.EFBIG, errno.EDQUOT, errno.EIO)


def tell(message: str) -> None:
    """Print an error as one line. Remote messages may contain newlines and terminal escapes, which are replaced."""
    line = "; ".join(part.strip() for part in message.splitlines() if part.strip())
    print(f"meshd: {''.join(char if char.isprintable() else '?' for char in line)}", file=sys.stderr)


def with_its_flag(message: str, param: str | None) -> str:
    """Prefix the message with the flag at fault, unless it already names it."""
    return f"{param}: {message}" if param and param.startswith("--") and param not in message else message


def format_key_error(message: str, key: str) -> str:
    """Reword a node's refusal of ``key`` for the command line."""
    if key.startswith("mesh-ask-"):
        return "this invite has expired, was revoked or is incomplete; `meshd invite --ask-only` makes a new one"
    return f"{message}, for MESHD_API_KEY"


def format_os_error(error: OSError) -> str:
    """Format an OSError with its file name."""
    reason = error.strerror or str(error) or type(error).__name__
    if error.filename is not None:
        return f"{os.fsdecode(error.filename)}: {reason}"
    return f"the output cannot be written: {reason}" if error.errno in _WRITE_ERRNOS else reason


def format_internal_error(error: BaseException) -> str:
    """Format an unexpected exception as its type, message and location. For an exception group, use the first one."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    places = traceback.extract_tb(error.__traceback__)
    where = f" at {Path(places[-1].filename).name}:{places[-1].lineno}" if places else ""
    return f"{type(error).__name__}: {str(error)[:200]}{where}"
