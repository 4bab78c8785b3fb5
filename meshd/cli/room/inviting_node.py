"""Sends a joining device's requests to the inviting node, on its HTTP port or over TLS on its mesh port."""

from __future__ import annotations

import queue
import socket
import threading
from contextlib import AbstractContextManager, suppress
from dataclasses import replace
from typing import Any, Final

import httpx

from meshd.errors import LocalError
from meshd.gossip.invites import exchange
from meshd.gossip.invites.link import JoinLink
from meshd.install.bootstrap import pin_of, pinned_context
from meshd.vocabulary import Endpoint

_PROBE_TIMEOUT_S: Final = 15.0


def found(link: JoinLink) -> JoinLink:
    """Probe the invite's mesh addresses, and return the link with only the first that responds. Raises LocalError."""
    if not link.mesh:
        return link
    pin = _pin(link)
    answers: queue.SimpleQueue[Endpoint | None] = queue.SimpleQueue()

    def knock(address: Endpoint) -> None:
        try:
            with socket.create_connection((address.host, address.port), _PROBE_TIMEOUT_S) as plain:
                pinned_context(pin).wrap_socket(plain).close()
        except (OSError, UnicodeError):
            answers.put(None)
        else:
            answers.put(address)

    for address in link.mesh:
        threading.Thread(target=knock, args=(address,), daemon=True).start()
    with suppress(queue.Empty):
        for _ in link.mesh:
            if answered := answers.get(timeout=_PROBE_TIMEOUT_S):
                return replace(link, mesh=(answered,))
    raise LocalError(
        f"nothing answers for this invite at {' or '.join(map(str, link.mesh))}: it may have expired or been used or"
        " revoked; otherwise check that the inviting node runs, and see `meshd remote status` there"
    )


def call(link: JoinLink, method: str, path: str, **options: Any) -> AbstractContextManager[httpx.Response]:
    """Start a request to the inviting node, bypassing proxies. `options` are passed to httpx, whose errors propagate."""
    if not link.mesh:
        return httpx.stream(method, f"http://{link.http}{path}", trust_env=False, **options)
    context = pinned_context(_pin(link))
    return httpx.stream(method, f"https://{link.address}{path}", verify=context, trust_env=False, **options)


def _pin(link: JoinLink) -> str:
    from meshd.gossip.invites.certificate import certificate_of

    return pin_of(certificate_of(exchange.invite_key(link.secret)).der)
