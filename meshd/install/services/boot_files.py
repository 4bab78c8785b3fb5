"""Templates for the files that start meshd at boot. Pure, so tests can inspect them.

With systemd this is a unit. Otherwise cron or Termux:Boot starts `run`, a script that starts `keepalive`.
"""

from __future__ import annotations

import shlex
from pathlib import Path

from meshd.install.services.keepalive import STOP_S, WATCHDOG_S

CRON_MARK = "# meshd"


def unit_word(text: str) -> str:
    """Quote an ExecStart argument for systemd, escaping % (specifier), $ (variable), quotes and backslashes."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%").replace("$", "$$")
    return f'"{escaped}"'


# Sandboxing for system units; a user unit may not set most of it.
_WALLS = """\
CapabilityBoundingSet=
ProtectSystem=strict
ProtectHome=read-only
PrivateTmp=yes
ProtectClock=yes
ProtectControlGroups=yes
ProtectHostname=yes
ProtectKernelLogs=yes
ProtectKernelModules=yes
ProtectKernelTunables=yes
RestrictNamespaces=yes
CacheDirectory=meshd
Environment=XDG_CACHE_HOME=/var/cache/meshd
"""


def unit(meshd: Path, state: Path, *, user: str | None, author: str = "mass-equip") -> str:
    """Return the systemd unit: a system unit running as ``user``, or a user unit if None.

    The daemon notifies readiness and feeds the watchdog, so systemd restarts it after a hang or a crash. A system unit may write
    only to its state folder.
    """
    who = f"User={user}\n" if user else ""
    walls = f"{_WALLS}ReadWritePaths={unit_word(str(state))}\n" if user else ""
    return f"""\
# Written by {author}; overwritten by its next run.
[Unit]
Description=meshd, a node of the room
After=network-online.target
Wants=network-online.target
StartLimitIntervalSec=0

[Service]
Type=notify
NotifyAccess=main
WatchdogSec={WATCHDOG_S}
{who}ExecStart={unit_word(str(meshd))} start --state-dir {unit_word(str(state))}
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
    """Return `run`, which starts the program ``supervisor``."""
    return f"""\
#!/bin/sh
# Written by {author}; overwritten by its next run. Keeps meshd running where there is no systemd.
trap '' HUP
command -v termux-wake-lock >/dev/null && termux-wake-lock
exec {shlex.join(map(str, (meshd.with_name("python3"), "-I", supervisor, state, meshd)))}
"""


def cron_table(before: str, home: Path) -> str:
    """The user's crontab with our line in it, once; every other line as it was."""
    return without_cron_line(before) + f"@reboot setsid {shlex.quote(str(home / 'run'))} >/dev/null 2>&1 {CRON_MARK}\n"


def without_cron_line(before: str) -> str:
    """Return the crontab without meshd's line."""
    kept = [line for line in before.splitlines() if not line.endswith(CRON_MARK)]
    return "".join(f"{line}\n" for line in kept)


def termux_script(home: Path) -> str:
    """Return the Termux:Boot script."""
    return f"#!/data/data/com.termux/files/usr/bin/sh\nsetsid {shlex.quote(str(home / 'run'))} >/dev/null 2>&1 &\n"
