"""A room in which one node passes requests on."""

import json
from contextlib import closing
from http.client import HTTPConnection

import httpx

from tests import rooms


def filled(room, layers, *flags):
    """Nodes with these layers, and ``e0`` without any."""
    for number, held in enumerate(layers, 1):
        room.add(f"n{number}", "--layers", held, *flags)
    room.add("e0", "--capacity-mb", "0")
    room.wait(nodes=len(layers) + 1, replicas=2, timeout_s=rooms.PATIENCE_S)
    return room


def passing_on(room):
    httpx.post(f"{room.nodes['e0'].url}/admin/drain", trust_env=False).raise_for_status()
    return room


def holders(room):
    return [name for name in room.nodes if name != "e0"]


def in_flight(room, name):
    """Without httpx, whose start takes so long on a busy machine that the answer could end meanwhile."""
    with closing(HTTPConnection(room.nodes[name].http, timeout=10)) as connection:
        connection.request("GET", "/status")
        return json.load(connection.getresponse())["in_flight"]


def entry(room):
    (name,) = [name for name in holders(room) if in_flight(room, name)]
    return name
