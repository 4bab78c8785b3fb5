"""Collects all findings from one node's view, most urgent first."""

from __future__ import annotations

from meshd.status.doctor import https, layers, models, network, nodes, prompts, room_list
from meshd.status.doctor.evidence import Documents
from meshd.status.documents import Finding


def diagnose(documents: Documents) -> list[Finding]:
    """Return all findings: errors before warnings, each in the order list, layers, models, nodes, network, HTTPS, prompts."""
    groups = (room_list, layers, models, nodes, network, https, prompts)
    found = [finding for group in groups for finding in group.findings(documents)]
    found += nodes.other_warnings(documents, found)
    return sorted(found, key=lambda finding: finding.severity != "error")
