"""Findings about HTTPS: nodes that lack it while others have it, and peers with an expired certificate."""

from __future__ import annotations

from collections.abc import Iterator

from meshd.status.doctor.evidence import Documents, at, shell
from meshd.status.documents import Finding, PeerEntry
from meshd.vocabulary import Endpoint


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield findings, most urgent first."""
    for probe in documents.probes:
        if probe.certificate_expired:
            text = f"the HTTPS certificate of {probe.name} has expired, so browsers and apps refuse it"
            remedy = "renew the certificate on that device; with --tls auto, set that device's clock. For details:"
            command = shell("meshd", "status", *at(documents.node(probe.name)))
            yield Finding("expired_certificate", "error", text, remedy, command, (probe.name,))
    plain = tuple(peer.name for peer in documents.present if not peer.has_https and _is_open(peer))
    if plain and any(peer.has_https for peer in documents.present):
        text = f"only some nodes have HTTPS: API keys and prompts are accepted unencrypted by {', '.join(plain)}"
        remedy = 'put tls = "auto" into meshd.toml on each of them, and restart it'
        yield Finding("mixed_tls", "warning", text, remedy, shell("meshd", "restart"), plain)


def _is_open(peer: PeerEntry) -> bool:
    """Return whether the rest of the room can reach a node's HTTP port."""
    try:
        return not Endpoint.parse(peer.http_address).is_loopback or Endpoint.parse(peer.mesh or "").is_loopback
    except ValueError:
        return False
