"""Response headers that report which nodes served a request and how long it took. This module does no I/O."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from meshd.api.http.message import Headers
from meshd.chain.request import (
    Finished,
    RouteUse,
)
from meshd.directory import Directory

TIMING_OPTION: Final = "meshd_timing"  # Setting this key in ``stream_options`` requests a `timing_comment`.

# This matches the time to first token and the total time in a Server-Timing header or an SSE comment.
_TIMING: Final = re.compile(r"(?:: )?ttft;dur=([0-9]{1,9}\.[0-9]), total;dur=([0-9]{1,9}\.[0-9])")


class GenerationTime(NamedTuple):
    """The time in seconds from the start of the prefill to the first generated token, and to the last one."""

    first_token_s: float
    total_s: float


def route_headers(use: RouteUse) -> Headers:
    """Return the ``X-Mesh-Route`` and ``X-Mesh-Mode`` headers, which describe the pipeline that served a request.

    The route lists each node with its layers, as in ``n1[0:15]->n2[15:30]``.
    """
    hops = use.signature.rpartition("|")[2]
    text = "".join(char if " " <= char <= "~" else "?" for char in hops)
    return ("X-Mesh-Route", text), ("X-Mesh-Mode", use.mode)


def answer_headers(report: Finished, directory: Directory) -> Headers:
    """Return the route headers, and a Server-Timing header with each hop's mean latency per token."""
    parts = [_timing(report)]
    parts += [f"{directory.label(hop.node_id)};dur={hop.compute_ms + hop.wire_ms:.1f}" for hop in report.route]
    return (*route_headers(report.routing), ("Server-Timing", ", ".join(parts)))


def started_headers(report: Finished, ttft_ms: float) -> Headers:
    """Return the route and timing headers that are available at the start of a stream."""
    return (*route_headers(report.routing), ("Server-Timing", f"ttft;dur={ttft_ms:.1f}"))


def timing_comment(report: Finished) -> bytes:
    """Return the SSE comment that carries a finished stream's Server-Timing.

    Comments are not recorded in the failover journal, so an entry node that does not send them can still resume the
    stream.
    """
    return f": {_timing(report)}\n\n".encode()


def _timing(report: Finished) -> str:
    return f"ttft;dur={report.timings.ttft_ms:.1f}, total;dur={report.timings.total_ms:.1f}"


def generation_time_untrusted(text: str) -> GenerationTime | None:
    """Parse a Server-Timing header or a `timing_comment`. Return None for any other text."""
    found = _TIMING.match(text)
    return GenerationTime(float(found[1]) / 1000, float(found[2]) / 1000) if found else None
