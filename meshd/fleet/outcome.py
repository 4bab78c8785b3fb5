"""The result of a `mass-equip` command on one device."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from typing import Any

from meshd.fleet.documents.answers import DeviceFacts, LogExcerpt, ScriptResult
from meshd.fleet.documents.node import SeenStatus
from meshd.fleet.hosts import Device
from meshd.status.model import ModelState


@dataclass(slots=True)
class Outcome:
    """One device's result. ``changes`` lists what was done, or what a dry run would do."""

    device: Device
    changes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    error: str = ""
    doing: str = ""

    # The command fills in these fields as it runs. The JSON output omits those that are None.
    node_id: str | None = None
    status: SeenStatus | None = None
    service: str | None = None
    privilege: str | None = None
    stamp: str | None = None
    hive: str | None = None  # This summarises the room's layer coverage as this node sees it.
    script: ScriptResult | None = None
    log: LogExcerpt | None = None

    @property
    def is_ready(self) -> bool:
        return self.status is not None and self.status.judged.state == ModelState.READY

    def note_service(self, facts: DeviceFacts) -> None:
        """Record the device's kind of boot service and the login's privilege level."""
        self.service = facts.service
        self.privilege = facts.privilege

    def json(self) -> dict[str, Any]:
        """Return the device's entry in the output of --json."""
        found = {
            "node_id": self.node_id,
            "service": self.service,
            "privilege": self.privilege,
            "stamp": self.stamp,
            "hive": self.hive,
        }
        return {
            "host": str(self.device),
            "ok": not self.error,
            "error": self.error or None,
            "changes": self.changes,
            "warnings": self.warnings,
            **{key: value for key, value in found.items() if value is not None},
            **(_status_json(self.status) if self.status else {}),
            **(asdict(self.script) if self.script else {}),
            **(asdict(self.log) if self.log else {}),
        }


def _status_json(status: SeenStatus) -> dict[str, Any]:
    return {
        "name": status.name,
        "state": status.judged.state,
        "reason": status.judged.reason.text or None,
        "layers": status.layers,
        "version": status.version,
        "model": status.model,
        "models": [{"model": each.model, "layers": each.layers, "state": each.state} for each in status.models],
    }
