"""Templates for the files that start meshd at boot. This module does no I/O, so tests can inspect its output.

Under systemd, the file is a unit. Otherwise cron or Termux:Boot starts a script named `run`, which starts meshd's own
supervisor, `keepalive`.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from meshd.install.services.keepalive import STOP_S, WATCHDOG_S

# This trailing comment identifies meshd's line in a crontab.
CRON_MARK = "# meshd"

# These patterns match what any version of meshd has written. Files and lines that do not match are not meshd's.
OWN_UNIT = re.compile(r"\A# Written by (meshd service install|mass-equip); overwritten by its next run\.")
OWN_TERMUX_SCRIPT = re.compile(r"\A#!.*\nsetsid .+/run'? >/dev/null 2>&1 &\n\Z")
_OWN_CRON_LINE = re.compile(rf"^@reboot setsid .+/run'? >/dev/null 2>&1 {CRON_MARK}$\n?", re.MULTILINE)


def unit_path(path: Path, prefix: str = "") -> str:
    """Quote a path for a systemd unit file, escaping %, which systemd would read as a specifier."""
    escaped = str(path).replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{prefix}{escaped}"'


def unit_argument(path: Path) -> str:
    """Quote an ExecStart argument. systemd also expands $ in arguments, though not in the executable's path."""
    return unit_path(path).replace("$", "$$")


def cron_word(path: Path) -> str:
    """Quote a path for a crontab.

    cron treats % as a line break even inside quotes, and some versions collapse double backslashes. Each of these
    characters is therefore quoted separately. An escaped % outside quotes also works if cron passes it on unchanged.
    """
    pieces = re.findall(r"[%\\]|[^%\\]+", str(path))
    return "".join("\\%" if piece == "%" else shlex.quote(piece) for piece in pieces)


# These settings sandbox a system unit. Most are not allowed in a user unit. ProtectClock is omitted: before systemd 252
# it hides every GPU, and a process without capabilities cannot set the clock anyway. CUDA needs a writable cache, or it
# recompiles its kernels at each start.
_SANDBOX_SETTINGS = """\
CapabilityBoundingSet=
ProtectSystem=strict
ProtectHome=read-only
PrivateTmp=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
RestrictNamespaces=yes
CacheDirectory=meshd
Environment=XDG_CACHE_HOME=/var/cache/meshd
Environment=CUDA_CACHE_PATH=/var/cache/meshd/cuda
"""


def unit(
    meshd: Path,
    state: Path,
    *,
    user: str | None,
    author: str = "mass-equip",
    models: Path | None = None,
    groups: Sequence[str] = (),
    preparations: Sequence[str] = (),
) -> str:
    """Return the text of meshd's systemd unit: a system unit that runs as ``user``, or a user unit if that is None.

    The daemon notifies systemd when it is ready and feeds the watchdog, so systemd restarts it after a hang or a crash.
    A system unit may write only to the folders ``state`` and ``models``, waits until the latter is mounted, and has
    ``groups`` as supplementary groups. ``preparations`` are commands that run first, outside the sandbox, and are
    allowed to fail.
    """
    who = f"User={user}\n" if user else ""
    if user and groups:
        who += f"SupplementaryGroups={' '.join(groups)}\n"
    first = "".join(f"ExecStartPre=-+{command}\n" for command in preparations)
    walls = f"{_SANDBOX_SETTINGS}ReadWritePaths={unit_path(state)}\n" if user else ""
    mounts = ""
    if user and models:
        walls += f"ReadWritePaths={unit_path(models, '-')}\n"  # The "-" prefix allows the folder to be missing.
        mounts = f"RequiresMountsFor={unit_path(models)}\n"
    return f"""\
# Written by {author}; overwritten by its next run.
[Unit]
Description=meshd, a node of the room
After=network-online.target
Wants=network-online.target
{mounts}StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
WatchdogSec={WATCHDOG_S}
{who}{first}ExecStart={unit_path(meshd)} start --state-dir {unit_argument(state)}
Restart=always
RestartSec=2
RestartPreventExitStatus=2
KillMode=mixed
TimeoutStopSec={STOP_S}
OOMPolicy=continue
LimitNOFILE=65536
UMask=0077
NoNewPrivileges=yes
LockPersonality=yes
RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK
RestrictRealtime=yes
RestrictSUIDSGID=yes
SystemCallArchitectures=native
{walls}
[Install]
WantedBy={"multi-user.target" if user else "default.target"}
"""


def run_script(supervisor: Path, meshd: Path, state: Path, *, author: str) -> str:
    """Return the text of the shell script `run`, which starts ``supervisor`` on a system without systemd."""
    return f"""\
#!/bin/sh
# Written by {author}; overwritten by its next run. Keeps meshd running where there is no systemd.
trap '' HUP
command -v termux-wake-lock >/dev/null && termux-wake-lock
exec {shlex.join(map(str, (meshd.with_name("python3"), "-I", supervisor, state, meshd)))}
"""


def cron_table(before: str, home: Path) -> str:
    """Return the crontab ``before`` with exactly one meshd entry, leaving all other lines unchanged."""
    kept = without_cron_line(before)
    if kept and not kept.endswith("\n"):
        kept += "\n"
    return kept + f"@reboot setsid {cron_word(home / 'run')} >/dev/null 2>&1 {CRON_MARK}\n"


def without_cron_line(before: str) -> str:
    """Return the crontab without meshd's line."""
    return _OWN_CRON_LINE.sub("", before)


def termux_script(home: Path) -> str:
    """Return the Termux:Boot script."""
    return f"#!/data/data/com.termux/files/usr/bin/sh\nsetsid {shlex.quote(str(home / 'run'))} >/dev/null 2>&1 &\n"
