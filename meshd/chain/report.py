"""Formats the report of a finished request as JSON, for the client and the event log."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from meshd.chain.request import (
    Finished,
    HopReport,
    Recovery,
    Timings,
)
from meshd.directory import Directory


def route_json(hops: Sequence[HopReport], directory: Directory) -> list[dict[str, Any]]:
    """Return a response's ``route`` field: its stages, with their mean times per token."""
    return [
        {
            "node": hop.node_id,
            "name": directory.label(hop.node_id),
            "layers": hop.layers.json(),
            "compute_ms": round(hop.compute_ms, 2),
            "wire_ms": round(hop.wire_ms, 2),
            "cached_tokens": hop.cached_tokens,
            "from_disk": hop.from_disk,
        }
        for hop in hops
    ]


def answer_fields(finished: Finished, tokens: int, directory: Directory) -> dict[str, Any]:
    """Return the fields of the ``answer`` log event, which give a request's route and timings but none of its text."""
    rate = finished.timings.tokens_per_s
    stalls = f", {len(finished.recoveries)} recovered" if finished.recoveries else ""
    names = " -> ".join(directory.label(hop.node_id) for hop in finished.route)
    return {
        "text": f"{tokens} tokens at {rate:.1f}/s over {names}{stalls}",
        "mode": finished.routing.mode,
        "tokens": tokens,
        "reason": finished.reason,
        "route": route_json(finished.route, directory),
        "recoveries": recoveries_json(finished.recoveries, directory),
        "timings": timings_json(finished.timings),
    }


def recoveries_json(recoveries: Sequence[Recovery], directory: Directory) -> list[dict[str, Any]]:
    """Return a response's ``recoveries`` field: the stages that were replaced during the request."""
    return [
        {
            "layers": each.layers.json(),
            "from": directory.label(each.from_node),
            "to": directory.label(each.to_node),
            "reason": each.reason,
            "stall_ms": round(each.stall_ms, 1),
            "replayed_tokens": each.replayed_tokens,
            "copied_tokens": each.copied_tokens,
            "exact": each.exact,
            "from_disk": each.from_disk,
        }
        for each in recoveries
    ]


def timings_json(timings: Timings) -> dict[str, Any]:
    """Return a response's ``timings`` field, with speculative decoding counts if there were drafts."""
    document: dict[str, Any] = {
        "ttft_ms": round(timings.ttft_ms, 2),
        "total_ms": round(timings.total_ms, 2),
        "tokens_per_s": round(timings.tokens_per_s, 2),
    }
    if timings.drafted_tokens:
        document |= {"drafted_tokens": timings.drafted_tokens, "accepted_tokens": timings.accepted_tokens}
    return document


def drafts_json(timings: Timings) -> dict[str, Any]:
    """Return a response's ``drafts`` field: the source of draft tokens, and how many were proposed and accepted."""
    return {"source": timings.draft_source, "proposed": timings.drafted_tokens, "accepted": timings.accepted_tokens}


def usage_json(prompt: int, completion: int, cached: int) -> dict[str, Any]:
    """Return a response's ``usage`` field: its token counts in OpenAI's format."""
    return {
        "prompt_tokens": prompt,
        "completion_tokens": completion,
        "total_tokens": prompt + completion,
        "prompt_tokens_details": {"cached_tokens": cached},
    }
