"""Queries this device's daemon over loopback."""

from __future__ import annotations

import contextlib
import http.client
import json
import time
import urllib.error
import urllib.parse
import urllib.request
from typing import Any

from meshd import user_text
from meshd.fleet.device import logs, places, service
from meshd.install.shell import run

HTTP_TIMEOUT_S = 5.0
HANG_TIMEOUT_S = 8.0  # A daemon that does not respond for this long counts as hung.
HTTP_PORT = 8090
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def read_node(*, patient: bool = False) -> dict[str, Any]:
    """Return the node's pid, status, peers and layer coverage. If it does not respond, ``silent`` says why.

    With ``patient``, keep retrying while the daemon is running, because it may be starting or busy.
    """
    give_up = time.monotonic() + HANG_TIMEOUT_S
    while not (seen := _read_once()).get("self") and seen["pid"] and patient and time.monotonic() < give_up:
        time.sleep(0.2)
    return seen


def _read_once() -> dict[str, Any]:
    pid = service.running()
    answer: dict[str, Any] = {"pid": pid, "silent": "", "last_words": ""}
    if pid is None:
        return {**answer, "silent": "meshd does not run", "last_words": logs.last_log_lines()}
    try:
        peers = ask("/mesh/peers")
        answer |= {"status": ask("/status"), "hive": ask("/mesh/hive"), "self": peers["self"], "peers": peers["peers"]}
        answer |= _by_model(peers["self"] or {}, peers["peers"])
    except (OSError, ValueError, http.client.HTTPException) as error:
        return {**answer, "silent": f"meshd (pid {pid}) does not answer: {error}", "last_words": logs.last_log_lines()}
    return answer


def _by_model(me: dict[str, Any], peers: list[dict[str, Any]]) -> dict[str, Any]:
    """Fetch the layer coverage (``hives``) and the peers' verification status (``peers``) for each of this node's
    models.

    Each model needs its own requests, because without a ``model`` parameter the endpoints describe only a node's first
    model.
    """
    if all(len(node.get("models", ())) <= 1 for node in (me, *peers)):
        return {}
    hives, verdicts = [], {}
    for stage in me.get("models", ()):
        query = urllib.parse.urlencode({"model": stage["model"]})
        # The model may not be downloaded yet, or may just have been unloaded.
        with contextlib.suppress(urllib.error.HTTPError):
            hives.append(ask(f"/mesh/hive?{query}"))
            for peer in ask(f"/mesh/peers?{query}")["peers"]:
                verdicts[peer["node_id"], stage["digest"]] = peer["admitted"]

    def judged(peer: dict[str, Any]) -> list[dict[str, Any]]:
        return [each | {"admitted": verdicts.get((peer["node_id"], each["digest"]))} for each in peer["models"]]

    return {"hives": hives, "peers": [peer | {"models": judged(peer)} for peer in peers]}


def url() -> str:
    """Return the local daemon's URL. Raises OSError if meshd.toml is invalid."""
    try:
        settings = user_text.parse_toml(places.read_edited(places.state() / "meshd.toml"))
    except user_text.Unreadable as error:
        raise OSError(f"meshd.toml: {error}") from error
    given = next((value for name, value in settings.items() if user_text.find_key(name, ("http",))), "")
    return _url_of(str(given))


def _url_of(given: str) -> str:
    """Convert an ``http`` setting (HOST:PORT, HOST, PORT, [IPV6]:PORT, IPV6) to a URL.

    A wildcard becomes the loopback address of the same family, because a listener on [::] accepts no IPv4.
    """
    host, port = given, ""
    if given.startswith("["):
        host, _, port = given[1:].partition("]")
    elif given.isdecimal():
        host, port = "", given
    elif given.count(":") == 1:
        host, _, port = given.partition(":")
    host = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host)
    return f"http://{f'[{host}]' if ':' in host else host}:{port.removeprefix(':') or HTTP_PORT}"


def ask(path: str) -> Any:
    """Fetch a JSON document. Raises OSError, which includes urllib's errors."""
    where = url() + path
    try:
        return _fetch(where, "")
    except urllib.error.HTTPError as refused:
        if refused.code != 401:
            raise
    # With --api-key-file, even loopback requests need a key.
    key = run([places.meshd(), "key", "show", "--api"]).text.strip()
    return _fetch(where, key)


def _fetch(where: str, key: str) -> Any:
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    request = urllib.request.Request(where, headers=headers)  # noqa: S310 - The URL always uses HTTP.
    with _OPENER.open(request, timeout=HTTP_TIMEOUT_S) as answer:
        return json.load(answer)
