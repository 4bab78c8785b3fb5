"""What devices answer to ``look``."""

from meshd.fleet.look import SeenPeer
from tests.status.doctor import documents

ME = "f" * 32


def peer(layers=None, **more):
    return documents.peer("n1", layers) | {"model": "m", "digest": "d"} | more


def seen_peer(layers=None, **more):
    return SeenPeer.read(peer(layers, **more))


def look(*, pid=100, hive=None, **status):
    """A node that is ready and alone, and has no address yet. ``hive`` and ``status`` change those documents."""
    return {
        "pid": pid,
        "status": documents.own(node_id=ME, name="n", version="1", model="m", reason="") | status,
        "self": peer(node_id=ME, mesh=None),
        "peers": [],
        "hive": documents.hive(model="m", digest="d") | (hive or {}),
    }
