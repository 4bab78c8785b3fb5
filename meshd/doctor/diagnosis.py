"""Collects all findings from one node's view, most urgent first."""

from __future__ import annotations

from meshd.doctor import layers, network, nodes
from meshd.doctor.finding import Documents, Finding


def diagnose(documents: Documents) -> list[Finding]:
    """Return all findings: errors before warnings, each in the order layers, nodes, network."""
    found = [*layers.findings(documents), *nodes.findings(documents), *network.findings(documents)]
    return sorted(found, key=lambda finding: finding.severity != "error")
