"""Chooses the host for a node's URLs among the names of its certificate, which may also cover other machines."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from meshd.gossip.addresses import is_literal
from meshd.links.identity.https_authority import spelled
from meshd.vocabulary import Endpoint


def covers(patterns: Collection[str], host: str) -> bool:
    """Return whether a certificate for ``patterns`` is valid for ``host``. A wildcard matches exactly one label."""
    return any(name in patterns or f"*.{name.partition('.')[2]}" in patterns for name in spelled([host]))


def own_host(patterns: Sequence[str], given: Sequence[str], names: Collection[str]) -> str | None:
    """Return the certificate's host name that refers to this node, or None if that is ambiguous.

    ``given`` are the hosts in the node's settings, and ``names`` are all of its host names. Guest links contain an API
    key, so this never guesses a name from a wildcard or from several candidates.
    """
    named_after_node = [pattern for pattern in patterns if pattern.partition(".")[0] in names]
    remote = [pattern for pattern in patterns if not Endpoint(pattern, 0).is_loopback]
    candidates = [pattern for pattern in remote if not is_literal(pattern)] or remote
    only = candidates if len(candidates) == 1 else []
    qualified = sorted(name for name in names if "." in name)
    inferred = [host for host in (*named_after_node, *only) if host in remote and f"*.{host}" not in patterns]
    return next((host for host in (*given, *qualified, *inferred) if covers(patterns, host)), None)
