"""Templates for the files that start meshd at boot. Pure, so tests can inspect them.

With systemd this is a unit. Otherwise cron or Termux:Boot starts `run`, a script that restarts meshd when it dies or hangs. Exit
status 2 (wrong usage) is not retried, because it would fail forever.
"""

from __future__ import annotations

import shlex
from pathlib import Path

CRON_MARK = "# meshd"
WATCHDOG_S = 30
STOP_S = 45  # longer than the daemon's drain, short enough to wait for


def _unit_word(text: str) -> str:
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


def unit(meshd: Path, state: Path, *, user: str | None, author: str = "mass-equip", engines: Path | None = None) -> str:
    """Return the systemd unit: a system unit running as ``user``, or a user unit if None.

    The daemon notifies readiness and feeds the watchdog, so systemd restarts it after a hang or a crash. A system unit may write
    only to its state folder, and to ``engines``.
    """
    who = f"User={user}\n" if user else ""
    writable = [str(state), *([f"-{engines}"] if engines else [])]  # with a dash, it may be absent
    walls = _WALLS + "".join(f"ReadWritePaths={_unit_word(path)}\n" for path in writable) if user else ""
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
{who}ExecStart={_unit_word(str(meshd))} start --state-dir {_unit_word(str(state))}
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


def run_script(
    home: Path,
    meshd: Path,
    state: Path,
    *,
    author: str = "mass-equip",
    look_s: float = 60,
    watchdog_s: float = WATCHDOG_S,
) -> str:
    """Return `run`, the single-instance supervisor script that keeps meshd running until SIGTERM.

    Every ``look_s`` it rotates an oversized log, which would otherwise fill the disk. A daemon that hangs for
    ``watchdog_s`` is killed (watchdog.py).
    """
    return f"""\
#!/bin/sh
# Written by {author}; overwritten by its next run. Keeps meshd running where there is no systemd.
home={shlex.quote(str(home))}
before=$(cat "$home/run.pid" 2>/dev/null)
if [ -n "$before" ] && [ "$before" != $$ ] && grep -q "$home/run" "/proc/$before/cmdline" 2>/dev/null; then exit 0; fi
echo $$ > "$home/run.pid"
python={shlex.quote(str(meshd.with_name("python")))}
[ -x "$python" ] || python=$(sed -n '1s/^#! *\\([^ ]*\\).*/\\1/p' {shlex.quote(str(meshd))})
export MESHD_LOG_TIME=true NOTIFY_SOCKET="$home/notify" WATCHDOG_USEC={round(watchdog_s * 1e6)}
child= stopping=
trap 'stopping=1; [ -z "$child" ] || kill "$child" 2>/dev/null' TERM INT
trap '' HUP
command -v termux-wake-lock >/dev/null && termux-wake-lock
while sleep {look_s} && kill -0 $$ 2>/dev/null; do
    # The daemon appends: cut off under it, the log goes on at its new end.
    [ "$(wc -c < "$home/log" 2>/dev/null || echo 0)" -le 10000000 ] || {{ cp "$home/log" "$home/log.1"; : > "$home/log"; }}
done > /dev/null 2>&1 &
shortens=$!
while [ -z "$stopping" ]; do
    {shlex.quote(str(meshd))} start --state-dir {shlex.quote(str(state))} >> "$home/log" 2>&1 < /dev/null &
    child=$!
    "$python" -P -m meshd.install.services.watchdog "$NOTIFY_SOCKET" "$child" {watchdog_s} >> "$home/log" 2>&1 &
    watchdog=$!
    wait "$child"
    status=$?
    while kill -0 "$child" 2>/dev/null; do wait "$child"; status=$?; done  # a trapped signal ends a wait early
    child=
    kill "$watchdog" 2>/dev/null
    [ "$status" -eq 0 ] || echo "$(date +%Y-%m-%dT%H:%M:%S%z) ERROR meshd ended with status $status" >> "$home/log"
    [ "$status" -ne 2 ] || break
    [ -n "$stopping" ] || {{ sleep 2 & wait $!; }}  # a signal ends a wait, but not a sleep
done
kill "$shortens" 2>/dev/null
rm -f "$home/run.pid"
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
