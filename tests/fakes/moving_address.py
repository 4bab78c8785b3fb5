"""A node whose address a stranger can take over, as happens when a client moves to another network."""

from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

from meshd.api.admin.address_proof import proof_headers
from meshd.api.app import App
from meshd.api.http.connection import RequestPlan, ResponseStyle
from meshd.api.http.guards import Access, ApiKey, Guards, Right
from meshd.api.http.message import json_response
from tests.api.rig import served

KEY = "correct-horse-battery-staple"
HOST = "desk.test"  # Tests resolve it to loopback, but clients take it for another machine.


@dataclass
class Address:
    """While ``stranger`` holds response headers, a stranger answers everything with 200 and records it in ``seen``."""

    url: str = ""
    stranger: tuple | None = None
    seen: list = field(default_factory=list)


@contextmanager
def moving_address(rig):
    """Yield the `Address` of a node that requires `KEY`."""
    address = Address()

    async def agree(_request, _writer):
        return json_response({"status": "ok"})

    class NodeOrStranger(App):
        def style(self, head):
            return super().style(head) if address.stranger is None else ResponseStyle(headers=address.stranger)

        def plan(self, head, authority):
            if address.stranger is None:
                return super().plan(head, authority)
            address.seen.append(head)
            return RequestPlan(None, agree)

    guards = Guards(Access((ApiKey.of(KEY, Right.INFER),), trust_loopback=False), frozenset({HOST}))
    with served(rig, guards=guards, app=partial(NodeOrStranger, proof_headers=proof_headers)) as url:
        address.url = url.replace("127.0.0.1", HOST)
        yield address
