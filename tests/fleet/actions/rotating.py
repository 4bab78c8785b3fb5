"""A fake fleet whose key is rotated."""

from __future__ import annotations

from typing import Any

from tests.fleet.documents import node_reading, surveyed


class Asker:
    """A device that keeps the ring it is given."""

    def __init__(self) -> None:
        self.ring = ["mesh-key-v1:B"]
        self.made = 0
        self.pushed: list[list[str]] = []
        self.blocked = ""

    def ask(self, do: str, **request: Any) -> dict[str, Any]:
        match do:
            case "facts":
                facts = {"key": "has one", "identity": "i", "blocked": self.blocked, "service": "", "privilege": ""}
                return surveyed(**facts)
            case "read_node":
                return node_reading(mesh_ids=list(self.ring))
            case "new_key":
                self.made += 1
                return {"lines": [f"mesh-key-v1:{'BCD'[self.made]}"]}
            case "set_blocked":
                self.blocked = request["text"]
                return {}
            case "set_key":
                self.ring = request["lines"]
                self.pushed.append(self.ring)
                return {"mesh_ids": list(self.ring)}
            case _:
                return {}
