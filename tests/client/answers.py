"""An answer of the client, and the events that it hears."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from meshd.client.answer import Answer, Patience, Piece, Post
from meshd.client.entries import Entries

START = {"id": "s1", "seed": 7, "digest": "d1", "model": "m", "route": [{"name": "n1"}, {"name": "n2"}]}


def said(**event: Any) -> str:
    return "data: " + json.dumps(event)


def answer(count: int = 3, *, patience_s: float = 10.0, **request: Any) -> tuple[Answer, Entries]:
    entries = Entries([f"http://e{i}" for i in range(count)])
    return Answer(entries, {"prompt": "x", **request}, Patience(patience_s=patience_s), 0.0), entries


def posted(one: Answer, now: float = 0.0) -> Post:
    todo = one.next(now)
    assert isinstance(todo, Post)
    return todo


def hear(one: Answer, *events: Mapping[str, Any], now: float = 0.0) -> list[Piece]:
    pieces = [one.line(said(**event), now) for event in events]
    return [piece for piece in pieces if piece is not None]
