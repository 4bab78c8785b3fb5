"""What a device's agent (`meshd.fleet.device.main`) answers to each request. Pure.

The agent is sent with every connection, so its answers are of this version and their fields need no defaults.
"""

from __future__ import annotations

from dataclasses import dataclass

from meshd.install.archives import Platform


@dataclass(frozen=True, slots=True)
class BuiltEnvironment:
    """The answer to ``build``: what an environment contains. The device stores it, so it may be any release's."""

    version: str = "0"
    engine: bool = False  # whether it has one
    extra: str = ""  # pip's name for the engine that was asked for
    warning: str = ""  # why that failed to install
    packages: str = ""  # a hash of all packages but meshd
    dated: int = 0  # the time of meshd's commit
    cuda: bool = False


@dataclass(frozen=True, slots=True)
class DeviceFacts:
    """A device's hardware, system and installation, as `meshd.fleet.device.facts` finds them."""

    arch: str
    platform: Platform
    system: str
    libc: str
    python: str
    kind: str  # shared by devices that run the same binaries
    machine: str  # shared by logins to the same home; "" if unknown
    macs: tuple[str, ...]
    lacks_openmp: bool
    nvidia: bool
    termux: bool
    pip: bool
    ram_mb: int
    disk_free_mb: int
    privilege: str  # root, sudo or user

    stamp: str  # names the environment in use; "" for none
    environment: BuiltEnvironment | None
    on_path: bool
    service: str  # the kind of boot service that it can have
    installed: bool  # it has that service
    boot_warning: str
    undo: list[str]  # the preparations that `remove` undoes

    running: int | None  # the daemon's pid
    untold: bool  # a change awaits the daemon's restart
    key: str  # a hash of the mesh key's ring
    read_key: str
    identity: str  # a hash of the node's key
    config: str  # the text of meshd.toml
    blocked: str  # the text of the list of barred nodes
    range: str  # the text of range.json

    @property
    def software(self) -> BuiltEnvironment:
        """The environment in use, or an empty one."""
        return self.environment or BuiltEnvironment()


@dataclass(frozen=True, slots=True)
class CheckedPreparation:
    """The result of one preparation's check."""

    name: str
    state: str  # fine, todo or warn
    text: str


@dataclass(frozen=True, slots=True)
class Surveyed:
    """The answer to ``facts``: a device's facts, and the results of its preparations' checks."""

    facts: DeviceFacts
    preparations: list[CheckedPreparation]


@dataclass(frozen=True, slots=True)
class EnvironmentCheck:
    """The answer to ``verify``: what is wrong with the environment in use, or ""."""

    damage: str


@dataclass(frozen=True, slots=True)
class Tidied:
    """The answer to ``tidy``: the free space afterwards."""

    disk_free_mb: int


@dataclass(frozen=True, slots=True)
class Switched:
    """The answer to ``switch``: the stamp of the former environment, or ""."""

    before: str


@dataclass(frozen=True, slots=True)
class LibraryNeed:
    """The answer to ``library``: whether the device still needs the files of llama.cpp's archive."""

    wanted: bool


@dataclass(frozen=True, slots=True)
class MadeWheels:
    """The answer to ``bundle`` and ``compile``: the names of the wheels in the device's outbox."""

    wheels: list[str]


@dataclass(frozen=True, slots=True)
class WheelPiece:
    """The answer to ``take``: a piece of a wheel, in base64."""

    data: str
    last: bool


@dataclass(frozen=True, slots=True)
class PathLink:
    """The answer to ``link``: the link that puts meshd on the PATH, and why a shell may not find it."""

    link: str
    warning: str


@dataclass(frozen=True, slots=True)
class InstalledService:
    """The answer to ``install_service``: the kind of boot service."""

    service: str


@dataclass(frozen=True, slots=True)
class KeyLines:
    """The answer to ``get_key`` and ``new_key``: a key ring, the sending key first."""

    lines: list[str]


@dataclass(frozen=True, slots=True)
class RingIds:
    """The answer to ``set_key`` in a rotation: the public ids of the ring's keys."""

    mesh_ids: list[str]


@dataclass(frozen=True, slots=True)
class ShownKey:
    """The answer to ``api_key``: the room's API key."""

    key: str


@dataclass(frozen=True, slots=True)
class DeviceIdentity:
    """The answer to ``identity``: the id of the device's node."""

    node_id: str


@dataclass(frozen=True, slots=True)
class ElectedRange:
    """The answer to ``elect``: the best range for the device, or why it has none."""

    layers: list[int] | None
    reason: str


@dataclass(frozen=True, slots=True)
class DrainResult:
    """The answer to ``drain``: the work that still runs, in words, or ""."""

    left: str


@dataclass(frozen=True, slots=True)
class DaemonRestart:
    """The answer to ``restart``: the pid of the daemon that was stopped, if one ran."""

    before: int | None


@dataclass(frozen=True, slots=True)
class LogExcerpt:
    """The answer to ``logs``: some lines, and the cursor that asks for those after them."""

    lines: list[str]
    cursor: str


@dataclass(frozen=True, slots=True)
class ScriptResult:
    """The answer to ``run``: what a script printed, and how it ended."""

    output: str
    exit_status: int


@dataclass(frozen=True, slots=True)
class DeviceRemoval:
    """The answer to ``remove``: the preparations that were undone."""

    undone: list[str]
