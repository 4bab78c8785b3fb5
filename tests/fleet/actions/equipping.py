"""A fake device that is being equipped."""

from __future__ import annotations

import zipfile
from pathlib import Path
from typing import Any

from meshd.fleet.device.facts import key_hash
from meshd.fleet.hosts import Device
from meshd.fleet.packages.software import InstallOptions
from meshd.fleet.packages.wheels import WheelSet
from meshd.fleet.settings import settings, text_of
from tests.fleet.documents import node_reading, surveyed

KEY = "mesh-key-v1:A"
ONE = Device("one")
WISH = InstallOptions(model="m", offline=True)


class FixedCargo(WheelSet):
    def stamp(self, **_: Any) -> str:
        return "1-a"


def cargo(place: Path, metadata: str = "") -> WheelSet:
    with zipfile.ZipFile(place / "meshd-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("meshd-1.dist-info/METADATA", metadata)
    return FixedCargo(place / "meshd-1-py3-none-any.whl", is_supplied=True)


class Asker:
    """A device that has all that it should; its daemon was drained for a restart that never came."""

    def __init__(
        self, *, untold: bool = False, hive: str = "healthy", stamp: str = "1-a", torch: tuple[bool, ...] = ()
    ) -> None:
        """``torch``: whether it is installed, then what comes of each attempt."""
        self.untold = untold
        self.hive, self.stamp, self.torch = hive, stamp, list(torch)
        self.pid = 100
        self.facts: dict[str, Any] = {}
        self.asked: list[str] = []

    def ask(self, do: str, **_request: Any) -> dict[str, Any]:
        self.asked.append(do)
        match do:
            case "facts":
                config = text_of(settings(ONE, model="m", flags=(), seeds=(), before=""))
                facts = {"identity": "i", "running": self.pid, "service": "cron", "privilege": "root", "arch": "x86_64"}
                facts |= {
                    "ram_mb": 9999 if self.torch else 100,
                    "termux": False,
                    "stamp": self.stamp,
                    "config": config,
                    "boot_warning": "",
                }
                facts |= {
                    "macs": ["b8:27:eb:00:00:01"],
                    "key": key_hash(KEY),
                    "installed": True,
                    "untold": self.untold,
                    "range": "",
                    "disk_free_mb": 9999,
                    "environment": {"engine": bool(self.torch and self.torch[0])},
                }
                facts |= {"machine": str(id(self)), "read_key": "r", "on_path": True, "nvidia": False}
                return surveyed(**facts | self.facts)
            case "restart":
                before, self.pid, self.untold = self.pid, self.pid + 1, False
                return {"before": before}
            case "build":
                self.torch.pop(0)
                return {"version": "1", "engine": self.torch[0], "warning": "" if self.torch[0] else "no network"}
            case "switch":
                self.untold, self.stamp = True, "1-a"
                return {"before": ""}
            case "drain" | "verify":
                return {"left": "", "damage": ""}
            case "read_node":
                hive = {"status": self.hive, "min_replicas": 2 if self.hive == "healthy" else 0}
                return node_reading(pid=self.pid, hive=hive, state="draining" if self.untold else "ready")
            case _:
                raise AssertionError(do)
