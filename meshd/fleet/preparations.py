"""System preparations that meshd needs, as data: a check, a change and an undo script in POSIX sh.

device/preparing.py runs them and defines the checks' exit statuses. A check passes if its component (Wi-Fi, ufw, systemd) is
absent. A change saves any previous state that its undo needs under /var/lib/meshd-undo.
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from typing import Any, Final

# Undo scripts read their saved state from here. The folder belongs to root, which makes the changes.
UNDO_STATE_FOLDER: Final = "/var/lib/meshd-undo"


@dataclass(frozen=True, slots=True)
class Preparation:
    """One change to a device's system, as scripts that check, make and undo it. ``change`` summarises ``do`` for --dry-run."""

    name: str
    change: str
    check: str
    do: str
    undo: str
    needs_root: bool = True

    def json(self) -> dict[str, Any]:
        return dataclasses.asdict(self)


def preparations(http_port: int, mesh_port: int) -> list[Preparation]:
    """Return all system setup steps (firewall, power saving and so on) in the order in which they run."""
    ports = ((http_port, "tcp"), (mesh_port, "tcp"), (mesh_port, "udp"), (5353, "udp"))
    firewalls = [_ufw(ports), _firewalld(ports), _nft(ports)]
    return [_termux(), *firewalls, _wifi(), _sleep(), _time(), _linger(), _android(), _power_supply()]


Ports = tuple[tuple[int, str], ...]


# This shell line makes a check pass immediately on any system other than Termux.
_IN_TERMUX: Final = "case $PREFIX in *com.termux*) ;; *) exit 0 ;; esac\n"
_TERMUX_PACKAGES: Final = "python-pip python-cryptography python-numpy rust clang binutils cmake ninja util-linux"


def _termux() -> Preparation:
    """Install Termux's builds of the packages that are hard to compile on Android, and the compilers for the rest."""
    return Preparation(
        name="termux",
        change=f"install {_TERMUX_PACKAGES}",
        check=f"{_IN_TERMUX}dpkg -s {_TERMUX_PACKAGES} >/dev/null 2>&1 || exit 10\n",
        do=f"DEBIAN_FRONTEND=noninteractive pkg install -y {_TERMUX_PACKAGES}\n",
        undo="",
        needs_root=False,
    )


def _android() -> Preparation:
    """Warn about the phantom process killer of Android 12 (API 31) and later, which only the phone's owner can switch off."""
    return Preparation(
        name="android",
        change="",
        check=(
            f'{_IN_TERMUX}[ "$(getprop ro.build.version.sdk)" -ge 31 ] || exit 0\n'
            '[ "$(getprop persist.sys.fflag.override.settings_enable_monitor_phantom_procs)" != false ] || exit 0\n'
            "echo 'Android kills busy background processes unless its child process restrictions are disabled'; exit 20\n"
        ),
        do="",
        undo="",
    )


def _power_supply() -> Preparation:
    """Warn if a Raspberry Pi's firmware reports undervoltage, now (bit 0) or since the boot (bit 16)."""
    return Preparation(
        name="power",
        change="",
        check=(
            "bits=$(vcgencmd get_throttled 2>/dev/null | sed -n 's/^throttled=//p')\n"
            "[ $((${bits:-0} & 0x10001)) -ne 0 ] || exit 0\n"
            "echo 'undervoltage: this board slows down or resets under load; use a stronger power supply'; exit 20\n"
        ),
        do="",
        undo="",
    )


def _ufw(ports: Ports) -> Preparation:
    numbers = [f"{port}/{kind}" for port, kind in ports]
    return Preparation(
        name="ufw",
        change=f"allow {' '.join(numbers)} in ufw",
        check=(
            "command -v ufw >/dev/null || exit 0\n"
            "rules=$(ufw status) || exit 0\n"
            'case $rules in *"Status: active"*) ;; *) exit 0 ;; esac\n'
            f"for port in {' '.join(numbers)}; do\n"
            '    echo "$rules" | grep -q "^$port .*ALLOW" || exit 10\n'
            "done\n"
        ),
        do="".join(f"ufw allow {number} comment meshd\n" for number in numbers),
        undo="".join(f"ufw delete allow {number} || true\n" for number in numbers),
    )


def _firewalld(ports: Ports) -> Preparation:
    numbers = [f"{port}/{kind}" for port, kind in ports]
    return Preparation(
        name="firewalld",
        change=f"open {' '.join(numbers)} in firewalld",
        check=(
            "command -v firewall-cmd >/dev/null && firewall-cmd --state >/dev/null 2>&1 || exit 0\n"
            f"for port in {' '.join(numbers)}; do firewall-cmd --query-port=$port >/dev/null || exit 10; done\n"
        ),
        do="".join(f"firewall-cmd --permanent --add-port={number}\n" for number in numbers) + "firewall-cmd --reload\n",
        undo="".join(f"firewall-cmd --permanent --remove-port={number}\n" for number in numbers)
        + "firewall-cmd --reload\n",
    )


def _nft(ports: Ports) -> Preparation:
    """Check custom nftables rules without changing them, because a wrong change could lock the administrator out."""
    rules = "; ".join(f"{kind} dport {port} accept" for port, kind in ports)
    return Preparation(
        name="nftables",
        change="",
        check=(
            "command -v nft >/dev/null || exit 0\n"
            "for tool in ufw firewall-cmd; do command -v $tool >/dev/null && exit 0; done\n"
            "rules=$(nft list ruleset 2>/dev/null) || exit 0\n"
            'echo "$rules" | grep -q "hook input.*policy drop" || exit 0\n'
            f'echo "$rules" | grep -q "dport.*{ports[1][0]}" && exit 0\n'
            f"echo 'the input chain drops what it does not name; add to it: {rules}'; exit 20\n"
        ),
        do="",
        undo="",
    )


def _wifi() -> Preparation:
    """Disable Wi-Fi power save. A sleeping radio misses datagrams for seconds, so the node looks dead."""
    each = "for device in $(iw dev 2>/dev/null | sed -n 's/^[[:space:]]*Interface //p'); do"
    rule = 'ACTION=="add", SUBSYSTEM=="net", KERNEL=="wl*", RUN+="/usr/sbin/iw dev $name set power_save off"'
    return Preparation(
        name="wifi-power-save",
        change="switch Wi-Fi power save off, now and at boot",
        check=f'{each} iw dev "$device" get power_save | grep -qw on && exit 10; done\nexit 0\n',
        do=(
            f'{each} iw dev "$device" set power_save off; done\n'
            f"printf '%s\\n' '{rule}' > /etc/udev/rules.d/70-meshd-wifi.rules\n"
            "if [ -d /etc/NetworkManager/conf.d ]; then\n"
            "    printf '[connection]\\nwifi.powersave = 2\\n' > /etc/NetworkManager/conf.d/meshd-wifi.conf\n"
            "fi\n"
        ),
        undo=(
            "rm -f /etc/udev/rules.d/70-meshd-wifi.rules /etc/NetworkManager/conf.d/meshd-wifi.conf\n"
            f'{each} iw dev "$device" set power_save on || true; done\n'
        ),
    )


_SLEEP_TARGETS: Final = "sleep.target suspend.target hibernate.target hybrid-sleep.target"


def _sleep() -> Preparation:
    keys = ("HandleLidSwitch", "HandleLidSwitchExternalPower", "HandleSuspendKey", "IdleAction")
    settings = "".join(f"{line}\\n" for line in ("[Login]", *(f"{key}=ignore" for key in keys)))
    return Preparation(
        name="sleep",
        change="disable sleep, even with the lid closed",
        check=(
            "[ -d /run/systemd/system ] || exit 0\n"
            "[ -f /etc/systemd/logind.conf.d/meshd.conf ] || exit 10\n"
            f'for target in {_SLEEP_TARGETS}; do [ "$(systemctl is-enabled $target 2>/dev/null)" = masked ] || exit 10; done\n'
        ),
        do=(
            f"mkdir -p /etc/systemd/logind.conf.d {UNDO_STATE_FOLDER}\n"
            f"[ -f {UNDO_STATE_FOLDER}/masked ] || for target in {_SLEEP_TARGETS}; do\n"
            f'    [ "$(systemctl is-enabled $target 2>/dev/null)" = masked ] || echo $target\n'
            f"done > {UNDO_STATE_FOLDER}/masked\n"
            f"systemctl mask {_SLEEP_TARGETS}\n"
            f"printf '{settings}' > /etc/systemd/logind.conf.d/meshd.conf\n"
            "systemctl kill -s HUP systemd-logind || true\n"
        ),
        undo=(
            f"if [ -s {UNDO_STATE_FOLDER}/masked ]; then systemctl unmask $(cat {UNDO_STATE_FOLDER}/masked); fi\n"
            f"rm -f {UNDO_STATE_FOLDER}/masked /etc/systemd/logind.conf.d/meshd.conf\n"
            "systemctl kill -s HUP systemd-logind || true\n"
        ),
    )


def _time() -> Preparation:
    """Enable NTP. meshd does not need the wall clock, but checking package servers' certificates does."""
    return Preparation(
        name="time",
        change="switch network time on",
        check=(
            "[ -d /run/systemd/system ] && command -v timedatectl >/dev/null || exit 0\n"
            '[ "$(timedatectl show -p CanNTP --value)" = yes ] || exit 0\n'
            '[ "$(timedatectl show -p NTP --value)" = yes ] || exit 10\n'
        ),
        do="timedatectl set-ntp true\n",
        undo="timedatectl set-ntp false\n",
    )


def _linger() -> Preparation:
    """Enable lingering, so that user services survive the last logout. System services do not need it."""
    return Preparation(
        name="linger",
        change="let the user's services run without a login",
        check=(
            '[ -d /run/systemd/system ] && [ "$(id -u)" != 0 ] || exit 0\n'
            '[ "$(loginctl show-user "$(id -un)" -p Linger --value 2>/dev/null)" = yes ] || exit 10\n'
        ),
        do="loginctl enable-linger\n",
        undo="loginctl disable-linger\n",
        needs_root=False,
    )
