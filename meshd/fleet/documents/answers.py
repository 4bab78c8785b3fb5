"""The response types of the device agent (`meshd.fleet.device.main`).

The agent is sent with every connection, so its version always matches and the fields need no defaults.
"""

from __future__ import annotations

from dataclasses import dataclass

from meshd.install.archives import Platform


@dataclass(frozen=True, slots=True)
class BuiltEnvironment:
    """The response to ``build``: an environment's metadata, which any release may have stored on the device."""

    version: str = "0"
    engine: bool = False  # This is true if an engine is installed.
    extra: str = ""  # This is the pip extra of the requested engine.
    warning: str = ""  # This explains why the engine failed to install.
    note: str = ""  # This explains why the device declined the administrator's llama.cpp.
    packages: str = ""  # This hash covers all packages except meshd.
    dated: int = 0  # This is the Unix time of meshd's commit.
    cuda: bool = False


@dataclass(frozen=True, slots=True)
class DeviceFacts:
    """A device's hardware, system and installation, as `meshd.fleet.device.facts` finds them."""

    arch: str
    platform: Platform
    system: str
    libc: str
    python: str
    kind: str  # Binary-compatible devices share this hash.
    machine: str  # Logins to the same home folder on one machine share this value. It is "" if unknown.
    macs: tuple[str, ...]
    lacks_openmp: bool
    nvidia: bool
    termux: bool
    pip: bool
    ram_mb: int
    disk_free_mb: int
    privilege: str  # The value is "root", "sudo" or "user".

    stamp: str  # This names the active environment, or is "" if there is none.
    environment: BuiltEnvironment | None
    on_path: bool
    service: str  # This is the kind of boot service that the device supports.
    installed: bool  # The boot service is installed and up to date.
    boot_warning: str
    undo: list[str]  # These are the names of the system changes that `mass-equip remove` will undo.

    running: int | None  # This is the daemon's pid.
    untold: bool  # A change needs a daemon restart to take effect.
    key: str  # This is a hash of the mesh key ring.
    read_key: str
    identity: str  # This is a hash of the node's key.
    config: str  # This is the text of meshd.toml.
    blocked: str  # This is the text of the file that lists blocked nodes.
    range: str  # This is the text of range.json, which records the layers that the node last held.
    cpu_features: tuple[str, ...] = ()

    @property
    def software(self) -> BuiltEnvironment:
        """The metadata of the active virtual environment, or default values if there is none."""
        return self.environment or BuiltEnvironment()


@dataclass(frozen=True, slots=True)
class CheckedPreparation:
    """The result of checking whether a device needs a system change, such as opening firewall ports."""

    name: str
    state: str  # The value is "fine", "todo" or "warn".
    text: str


@dataclass(frozen=True, slots=True)
class SurveyResult:
    """The response to ``facts``: a device's facts, and the results of its system checks."""

    facts: DeviceFacts
    preparations: list[CheckedPreparation]


@dataclass(frozen=True, slots=True)
class EnvironmentCheck:
    """The response to ``verify``: what is wrong with the active environment, or ""."""

    damage: str


@dataclass(frozen=True, slots=True)
class CleanupResult:
    """The response to ``tidy``: the free disk space after the cleanup."""

    disk_free_mb: int


@dataclass(frozen=True, slots=True)
class SwitchResult:
    """The response to ``switch``: the name (stamp) of the previous environment, or ""."""

    before: str


@dataclass(frozen=True, slots=True)
class LibraryNeed:
    """The response to ``library``: whether the device still needs the llama.cpp archive."""

    wanted: bool


@dataclass(frozen=True, slots=True)
class MadeWheels:
    """The response to ``bundle`` and ``compile``: the names of the wheels in the device's outbox."""

    wheels: list[str]


@dataclass(frozen=True, slots=True)
class WheelPiece:
    """The response to ``take``: one chunk of a wheel, in base64."""

    data: str
    last: bool


@dataclass(frozen=True, slots=True)
class PathLink:
    """The response to ``link``: the symlink that puts meshd on the PATH, and why a shell may not find it."""

    link: str
    warning: str


@dataclass(frozen=True, slots=True)
class InstalledService:
    """The response to ``install_service``: the kind of boot service."""

    service: str


@dataclass(frozen=True, slots=True)
class KeyLines:
    """The response to ``get_key`` and ``new_key``: a key ring, with the key used for sending first."""

    lines: list[str]


@dataclass(frozen=True, slots=True)
class RingIds:
    """The response to ``set_key`` during a rotation: the public ids of the keys in the ring."""

    mesh_ids: list[str]


@dataclass(frozen=True, slots=True)
class ShownKey:
    """The response to ``api_key``: the room's API key."""

    key: str


@dataclass(frozen=True, slots=True)
class DeviceIdentity:
    """The response to ``identity``: the id of the device's node."""

    node_id: str


@dataclass(frozen=True, slots=True)
class ElectedRange:
    """The response to ``elect``: the best layer range for the device, or why there is none."""

    layers: list[int] | None
    reason: str


@dataclass(frozen=True, slots=True)
class DrainResult:
    """The response to ``drain``: a description of the work that is still running, or ""."""

    left: str


@dataclass(frozen=True, slots=True)
class DaemonRestart:
    """The response to ``restart``: the pid of the daemon that was stopped, if any."""

    before: int | None


@dataclass(frozen=True, slots=True)
class LogExcerpt:
    """The response to ``logs``: log lines, and a cursor for fetching the following lines."""

    lines: list[str]
    cursor: str


@dataclass(frozen=True, slots=True)
class ScriptResult:
    """The response to ``run``: a script's output and exit status."""

    output: str
    exit_status: int


@dataclass(frozen=True, slots=True)
class DeviceRemoval:
    """The response to ``remove``: the system preparations that were undone."""

    undone: list[str]
