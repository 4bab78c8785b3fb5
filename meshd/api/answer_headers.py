"""The headers that say over which route an answer ran, and how fast. Pure."""

from __future__ import annotations

import re
from typing import Final

from meshd.api.http.message import Headers
from meshd.chain.request import (
    Finished,
    RouteUse,
)
from meshd.directory import Directory

_FIRST_TOKEN_MS: Final = re.compile(r"ttft;dur=([0-9]{1,9}\.[0-9])")


def route_headers(use: RouteUse) -> Headers:
    """Return the headers that name an answer's route: ``X-Mesh-Route: n1[0:15]->n2[15:30]`` and ``X-Mesh-Mode``."""
    hops = use.signature.rpartition("|")[2]
    text = "".join(char if " " <= char <= "~" else "?" for char in hops)
    return ("X-Mesh-Route", text), ("X-Mesh-Mode", use.mode)


def answer_headers(report: Finished, directory: Directory) -> Headers:
    """The route's headers, and Server-Timing with the mean per token of each hop."""
    timings = report.timings
    parts = [f"ttft;dur={timings.ttft_ms:.1f}", f"total;dur={timings.total_ms:.1f}"]
    parts += [f"{directory.label(hop.node_id)};dur={hop.compute_ms + hop.wire_ms:.1f}" for hop in report.route]
    return (*route_headers(report.routing), ("Server-Timing", ", ".join(parts)))


def started_headers(report: Finished, ttft_ms: float) -> Headers:
    """The headers known before a stream's first token."""
    return (*route_headers(report.routing), ("Server-Timing", f"ttft;dur={ttft_ms:.1f}"))


def first_token_s_untrusted(headers: Headers) -> float | None:
    """Return the seconds to the first token from a Server-Timing header, the only source for a forwarded answer."""
    found = _FIRST_TOKEN_MS.match(dict(headers).get("Server-Timing", ""))
    return float(found[1]) / 1000 if found else None
