"""Collects all findings from one node's view, most urgent first."""

from __future__ import annotations

from typing import Final

from meshd.status.doctor import https, layers, models, network, nodes, prompts, room_list
from meshd.status.doctor.evidence import Documents
from meshd.status.documents import Finding

# These findings are hidden while the room's home network is unreachable, because they are then only symptoms and their
# remedies would mislead.
_EFFECTS_OF_ISOLATION: Final = (
    "listed_model",
    "no_model",
    "missing_layers",
    "single_replica",
    "peers_gone",
    "no_mdns",
    "loopback_only",
)


def diagnose(documents: Documents) -> list[Finding]:
    """Run all checks and return their findings. Errors come before warnings, and otherwise the order of the checks is kept."""
    groups = (room_list, layers, models, nodes, network, https, prompts)
    found = [finding for group in groups for finding in group.findings(documents)]
    if cause := documents.status.home_unreachable:
        found = [cause, *(finding for finding in found if finding.code not in _EFFECTS_OF_ISOLATION)]
    found += nodes.other_warnings(documents, found)
    return sorted(found, key=lambda finding: finding.severity != "error")
