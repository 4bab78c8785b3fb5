"""Fetches CPU kernels for a joining device.

An inviting node that was installed from source may have only the kernels for its own CPU, and compiles others on
demand.
"""

from __future__ import annotations

import hmac
import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import Final

import httpx

from meshd.cli.room import inviting_node
from meshd.cli.shared.common import warn
from meshd.client.over_httpx import why
from meshd.errors import LocalError
from meshd.gossip.invites import exchange
from meshd.gossip.invites.link import JoinLink
from meshd.inference.llama_engine.kernels import build, on_demand
from meshd.install.bootstrap import PROGRESS_S, note

# This is the timeout for connecting to the inviting node.
_CONNECT_S: Final = 15.0
# A downloaded kernel library that is larger than this is rejected.
_MAX_BYTES: Final = 8 << 20
# The response starts with an authentication tag of this length, followed by the library.
_TAG_BYTES: Final = 32


def take_kernels(link: JoinLink) -> None:
    """Fetch the CPU kernels that this device supports, unless it already has the best. A failure is only a warning."""
    from meshd.install import kernels

    if all(map(build.find, build.best_targets())):
        return
    try:
        for target in [each for each in build.own_targets() if build.find(each) is None]:
            with _waiting_for(target):
                kernels.keep(target, _fetch_untrusted(link, target))
    except (LocalError, OSError) as error:
        warn(
            "could not fetch CPU kernels (optimised inference code) from the inviting node: "
            f"{error}; this device will try to compile them, as `meshd status` shows"
        )


@contextmanager
def _waiting_for(target: build.Target) -> Iterator[None]:
    began = time.monotonic()
    done = threading.Event()

    def tick() -> None:
        while not done.wait(PROGRESS_S):
            note(f"  {time.monotonic() - began:.0f} s: the inviting node is compiling {target.file}")

    note(f"fetching this device's kernels (optimised inference code), {target.file}")
    threading.Thread(target=tick, daemon=True).start()
    try:
        yield
    finally:
        done.set()


def _fetch_untrusted(link: JoinLink, target: build.Target) -> bytes:
    """Download a kernel library, and verify that it comes from the inviting node. Raises LocalError."""
    key = exchange.invite_key(link.secret)
    query = {"invite": exchange.digest_of(key).hex(), "file": target.file, "source": build.source_mark()}
    timeout_s = on_demand.JOB_TIMEOUT_S + _CONNECT_S
    give_up = time.monotonic() + timeout_s
    timeout = httpx.Timeout(_CONNECT_S, read=timeout_s)
    body = b""
    try:
        with inviting_node.call(link, "GET", "/kernels", params=query, timeout=timeout) as response:
            for piece in response.iter_raw():
                body += piece
                if len(body) > _MAX_BYTES or time.monotonic() > give_up:
                    raise LocalError("the inviting node's response is too large or too slow")
    except httpx.RequestError as error:
        raise LocalError(f"the inviting node does not answer ({why(error)}), so the download was skipped") from None
    except httpx.InvalidURL:
        raise LocalError("the link's address is damaged") from None
    if response.status_code != HTTPStatus.OK:
        raise LocalError(_cause_untrusted(body) or f"the inviting node returned HTTP {response.status_code}")
    library = body[_TAG_BYTES:]
    if not hmac.compare_digest(body[:_TAG_BYTES], exchange.kernels_tag(key, target.file, library)):
        raise LocalError("the download is not from the node that made this invite")
    return library


def _cause_untrusted(body: bytes) -> str:
    try:
        message = str(json.loads(body)["error"]["message"])
    except (ValueError, LookupError, TypeError, RecursionError):
        return ""
    return "".join(filter(str.isprintable, message[:300]))
