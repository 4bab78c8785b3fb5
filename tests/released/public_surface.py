"""What a version shows to its users."""

import re
from functools import partial

import httpx

from tests.rooms import (
    streamed,
    tried,
    until,
)

DOCUMENTS = ("/status", "/mesh/peers", "/mesh/hive", "/mesh/model", "/mesh/room", "/v1/models", "/v1/routing")


def keys_of(document, at=""):
    if isinstance(document, list):
        return {key for item in document for key in keys_of(item, at)}
    if isinstance(document, dict):
        return {key for name, value in document.items() for key in (f"{at}.{name}", *keys_of(value, f"{at}.{name}"))}
    return set()


def surface(room, name):
    """Every JSON field and metric name of a node."""
    with room.client(name) as client:
        answer = streamed(client, max_tokens=9, drafts=False).final  # whether it would draft depends on timing
        documents = {"/chain": answer} | {path: client.get(path) for path in DOCUMENTS}
    passing = re.compile(r"\.(events|findings|counters)\.")  # their fields depend on what has happened
    metrics = re.findall(r"^# TYPE (.*)", httpx.get(f"{room.nodes[name].url}/metrics").text, re.MULTILINE)
    return {key for key in keys_of(documents) if not passing.search(key)} | set(metrics)


def answer(client, **body):
    return until(partial(tried, partial(client.post, "/chain", {"max_tokens": 9, **body})), f"an answer to {body}")


def listed(client):
    return sorted(model["name"] for model in client.get("/mesh/models")["models"])
