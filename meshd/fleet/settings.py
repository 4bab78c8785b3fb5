"""Generates a device's meshd.toml from the command line, the device's settings and its previous file."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from meshd import user_text
from meshd.fleet.hosts import Device, settings_of

HEAD: Final = (
    "# Written by mass-equip; overwritten by its next run. A device's own settings belong into its [[device]] table.\n"
)
MAX_SEEDS: Final = 3  # A few seeds are enough, because gossip discovers the other nodes.
# These defaults are copied from `vocabulary`, which imports a package that the administrator may lack.
HTTP_PORT: Final = 8090
MESH_PORT: Final = 8091


def settings(
    device: Device, *, model: str | None, flags: Sequence[str], seeds: Sequence[str], before: str
) -> dict[str, Any]:
    """Return the keys of meshd.toml. The device's flags override the fleet-wide ``flags``.

    Seeds are chosen once, so a later run that sees other live devices leaves a working file alone. The model stays unless a new
    one is given.
    """
    previous = previous_settings(before)
    found: dict[str, Any] = {}
    if named := model or (previous or {}).get("model"):
        found["model"] = named
    if device.layers is not None:
        found["layers"] = device.layers
    if device.capacity_mb is not None:
        found["capacity_mb"] = device.capacity_mb
    joins = list(seeds[:MAX_SEEDS]) if previous is None else previous.get("join", [])
    if joins:
        found["join"] = joins
    found |= settings_of(flags, "flags") | settings_of(device.flags, f"{device}: flags")
    # Omit "auto": it is the default, and an older release would reject it after a rollback.
    if str(found.get("cache_disk_mb")).lower() == "auto":
        del found["cache_disk_mb"]
    return found


def text_of(settings: Mapping[str, Any]) -> str:
    """Format settings as TOML. JSON strings, lists and booleans are valid TOML."""
    return HEAD + "".join(
        f"{key} = {json.dumps(value, ensure_ascii=False)}\n" for key, value in sorted(settings.items())
    )


def ports_of(settings: Mapping[str, Any]) -> tuple[int, int]:
    """Return the HTTP port and the mesh port, which the firewall must allow."""
    return _port(settings.get("http"), HTTP_PORT), _port(settings.get("mesh"), MESH_PORT)


def _port(endpoint: object, default: int) -> int:
    """Return the port of PORT, HOST:PORT or [IPV6]:PORT. The device's meshd reports a wrong value."""
    found = re.fullmatch(r"(?:(?:[^:]*|\[.*\]):)?([0-9]{1,5})", str(endpoint).strip())
    return int(found[1]) if found and 0 < int(found[1]) < 65536 else default


def previous_settings(before: str) -> dict[str, Any] | None:
    """Parse an earlier run's settings. Return None for a foreign or damaged file, which gets replaced."""
    if not before.startswith(HEAD):
        return None
    try:
        return user_text.parse_toml(before)
    except user_text.Unreadable:
        return None
