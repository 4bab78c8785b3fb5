"""What devices answer to ``read_node`` and ``facts``."""

from meshd.fleet.documents.answers import DeviceFacts
from meshd.fleet.documents.node import SeenPeer, SeenStatus
from meshd.install.decoder import decode
from tests.status.doctor import documents

ME = "f" * 32


def peer(layers=None, **more):
    return documents.peer("n1", layers) | {"model": "m", "digest": "d"} | more


def seen_peer(layers=None, **more):
    return SeenPeer.read(peer(layers, **more))


def node_reading(*, pid=100, hive=None, **status):
    """A node that is ready and alone, and has no address yet. ``hive`` and ``status`` change those documents."""
    return {
        "pid": pid,
        "status": documents.own(node_id=ME, name="n", version="1", model="m", reason="") | status,
        "self": peer(node_id=ME, mesh=None),
        "peers": [],
        "hive": documents.hive(model="m", digest="d") | (hive or {}),
    }


def facts(**changed):
    """The facts of a Linux device that has nothing installed."""
    texts = "kind machine stamp boot_warning key read_key identity config blocked range"
    flags = "lacks_openmp nvidia termux on_path installed untold"
    return {
        **dict.fromkeys(texts.split(), ""),
        **dict.fromkeys(flags.split(), False),
        "arch": "x86_64",
        "platform": {"system": "", "arch": ""},
        "system": "Linux",
        "libc": "musl",
        "python": "3.11.2",
        "pip": True,
        "macs": [],
        "ram_mb": 4000,
        "disk_free_mb": 9999,
        "privilege": "root",
        "service": "cron",
        "environment": None,
        "undo": [],
        "running": None,
        **changed,
    }


def surveyed(**changed):
    return {"facts": facts(**changed), "preparations": []}


def device_facts(**changed):
    return decode(DeviceFacts, facts(**changed))


def seen_status(**changed):
    return SeenStatus.read(node_reading(**changed)["status"])
