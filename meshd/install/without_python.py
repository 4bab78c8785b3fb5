"""Builds an invite's install command for a Linux or macOS device that has no Python. This module does no I/O.

The command downloads Python as ``install.sh`` does. It then runs the normal install command, which verifies everything
that it receives from the inviting node.
"""

from __future__ import annotations

from typing import Final

from meshd.install.bootstrap import FETCHED_PYTHON, UV_SCRIPT

# The script avoids single quotes and backslashes, which fish parses differently from sh. If uv fails, it tries python3:
# the user may have installed that meanwhile, and macOS offers to install it.
_SCRIPT: Final = ";".join(
    (
        f"echo fetching Python {FETCHED_PYTHON} with uv",
        "d=$(mktemp -d)||exit",
        f"u={UV_SCRIPT}",
        "(curl -fsLm60 $u||wget -qO- -T30 -t2 $u) 2>/dev/null|UV_UNMANAGED_INSTALL=$d sh",
        f"p=$(PATH=$d:$PATH;UV_PYTHON_INSTALL_BIN=0 uv python install {FETCHED_PYTHON}&&uv python find {FETCHED_PYTHON})||p=$0",
        'rm -r "$d"',
        '"$p" -V&&exec "$p" "$@"',
        "a=apt-get",
        '[ $(id -u) = 0 ]||a="sudo $a"',
        'echo "meshd: no Python can be fetched; install one, and paste this line again"',
        'echo "on Debian and Ubuntu: $a update && $a install -y python3 ca-certificates"',
        "exit 1",
    )
)


def fetching_python(line: str) -> str:
    """Wrap a shell command that begins with ``python3``, so that it first downloads a Python to run with."""
    return f"sh -c '{_SCRIPT}' {line}"
