"""The configuration of `meshd start`, read from flags, environment, file and defaults, in that order of precedence.

Each field of `Config` is a flag (``--kv-reserve``), a key of ``meshd.toml`` (``kv_reserve``) and a variable
(``MESHD_KV_RESERVE``). Its metadata holds the parser and help text, so they cannot drift apart. Invalid values and unknown keys
raise UsageError naming their source (exit 2).

Uses argparse to keep the daemon small: typer and rich cost 20 MB and 0.2 s.
"""

from __future__ import annotations

import argparse
import logging
import os
import re
import socket
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Final, NoReturn

import platformdirs

from meshd import config_parsers as parsers
from meshd import node_names, user_text
from meshd.errors import LocalError, UsageError
from meshd.models.dtypes import SAFETENSORS
from meshd.system import device
from meshd.vocabulary import DEFAULT_SESSIONS, HTTP_PORT, KV_TYPES, MAX_KV_RESERVE, MESH_PORT, Endpoint, LayerRange

_FOREIGN_SETTING_NAMES: Final = {  # This maps other servers' setting names to ours, for "did you mean" suggestions.
    "port": "http",
    "host": "http",
    "bind": "http",
    "listen": "http",
    "memory": "capacity_mb",
    "ctx_size": "context",
    "cache_type_k": "kv_type",
    "kv_cache_type": "kv_type",
}
_DEFAULT_QUEUED_STEPS: Final = 32
_log = logging.getLogger(__name__)


def file_exists(path: Path, flag: str) -> bool:
    """Return whether the file exists. Raises LocalError naming the flag if it is inaccessible."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError as error:
        raise LocalError(f"{flag}: {path} cannot be accessed: {error.strerror or error}") from None
    return True


def _option(parse: Callable[[str], Any], default: Any, metavar: str, text: str) -> Any:
    return field(default=default, metadata={"parse": parse, "metavar": metavar, "help": text})


def default_state_dir() -> Path:
    """Return the platform's default state folder."""
    return Path(platformdirs.user_data_dir("meshd", appauthor=False))


def default_name() -> str:
    """Return the host name, converted to a valid node name."""
    return node_names.spelled(socket.gethostname())[:64] or "node"


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of one daemon. A value of None is resolved at startup, from the machine or the room."""

    model: str | None = _option(
        parsers.models,
        None,
        "M",
        "model to serve, fetched if this device lacks it; repeat it for several (default: the room's)",
    )
    room_models: bool | None = _option(
        parsers.boolean,
        None,
        "",
        "also serve the models on the room's shared list (default: on, unless --model or --layers is given)",
    )
    keep_alive: float | None = _option(
        user_text.parse_keep_alive,
        None,
        "TIME",
        "unload a model after this time without a request, such as 5m (default: only when memory is needed)",
    )
    layers: LayerRange | None = _option(
        parsers.layer_range,
        None,
        "A..B|auto",
        "layers to hold, such as 0..15 (default: auto, those that the room needs)",
    )
    offline: bool = _option(parsers.boolean, False, "", "fetch weights from peers only, never from the model's source")
    install_engine: bool | None = _option(
        parsers.boolean,
        None,
        "",
        "install the engine that a model needs, if it is missing (default: on, unless --offline)",
    )
    allow_upgrades: bool | None = _option(
        parsers.boolean,
        None,
        "",
        "let members of the room upgrade meshd here (default: the choice made when joining, else off)",
    )
    upgrades_from: tuple[str, ...] = _option(
        parsers.node_ids,
        (),
        "NODE-ID[,...]",
        "allow upgrades, but only by these nodes (default: by any member, if allowed)",
    )
    llama_mirror: str | None = _option(
        str.strip, None, "URL", "a server or folder with llama.cpp's official archives, in place of GitHub"
    )
    llama_archive: str | None = _option(
        parsers.hashed_url,
        None,
        "URL#sha256=HASH",
        "a custom llama.cpp archive, as a URL or a path, with its hash",
    )
    capacity_mb: int | None = _option(
        parsers.megabytes,
        None,
        "N",
        "memory for weights and KV cache in MB (2^20), excluding the runtime (default: measured)",
    )
    gpu_mb: int | None = _option(
        parsers.megabytes, None, "N", "maximum memory to use on each GPU, in MB (default: its free memory)"
    )
    target_replicas: int = _option(parsers.integer(1, 64), 2, "N", "how many replicas each layer should have")
    kv_reserve: float = _option(
        parsers.number(0, MAX_KV_RESERVE), 0.2, "F", "minimum fraction of the capacity reserved for the KV cache"
    )
    lane_fraction: float = _option(
        parsers.number(0, 1), 0.6, "F", "hold the whole model when it is below this fraction of the capacity"
    )
    http: Endpoint | None = _option(
        parsers.listen_address(HTTP_PORT),
        None,
        "HOST:PORT",
        "HTTP address (default: 127.0.0.1:8090; with a mesh key 0.0.0.0:8090)",
    )
    mesh: Endpoint | None = _option(
        parsers.listen_address(MESH_PORT),
        None,
        "HOST:PORT",
        "address for other nodes, UDP and TCP (default: 127.0.0.1:8091; with a mesh key 0.0.0.0:8091)",
    )
    advertise: Endpoint | None = _option(
        parsers.advertised_address,
        None,
        "HOST[:PORT]",
        "address that peers reach this node at (default: per interface)",
    )
    advertise_http: Endpoint | None = _option(
        parsers.advertised_address,
        None,
        "HOST[:PORT]",
        "HTTP address to advertise, behind a port mapping (default: as --http)",
    )
    join: tuple[Endpoint, ...] = _option(
        parsers.mesh_addresses, (), "HOST:PORT[,...]", "mesh addresses of nodes to join"
    )
    next: tuple[Endpoint, ...] = _option(
        parsers.mesh_addresses, (), "HOST:PORT[,...]", "mesh addresses of nodes to stay connected to"
    )
    mdns: bool = _option(parsers.boolean, True, "", "find peers on the local network by mDNS")
    beacon: str | None = _option(
        parsers.beacon,
        None,
        "ble|FILE|-",
        "send and receive discovery beacons over Bluetooth LE, a file or port, or stdio (default: off)",
    )
    mesh_key: Path | None = _option(parsers.key_file, None, "FILE", "mesh key file (default: STATE-DIR/mesh.key)")
    insecure_lan: bool = _option(parsers.boolean, False, "", "accept connections from other devices without a mesh key")
    api_key_file: Path | None = _option(
        parsers.key_file, None, "FILE", "additional API keys, one per line: infer|read|admin KEY"
    )
    tls: str = _option(
        parsers.choice("off", "auto"), "off", "off|auto", "serve HTTPS with a certificate from the room's own CA"
    )
    tls_cert: Path | None = _option(parsers.key_file, None, "FILE", "serve HTTPS with this certificate chain (PEM)")
    tls_key: Path | None = _option(parsers.key_file, None, "FILE", "private key for --tls-cert")
    open_read: bool = _option(parsers.boolean, False, "", "allow read-only access to the room's status without a key")
    host_names: tuple[str, ...] = _option(
        parsers.host_names, (), "NAME[,...]", "additional host names of this node, for proxies and containers"
    )
    allow_origin: tuple[str, ...] = _option(
        parsers.origins, (), "ORIGIN[,...]", "web pages and desktop apps that may call this node (CORS)"
    )
    admit: bool = _option(parsers.boolean, True, "", "check that another node computes correctly before using it")
    kv: str = _option(
        parsers.choice("sticky", "stateless"),
        "sticky",
        "sticky|stateless",
        "keep a request on one route, or choose a route for each token",
    )
    device: str = _option(
        parsers.choice("auto", "cpu", "gpu", "cuda", "mps", "rocm", "vulkan", "xpu"),
        "auto",
        "auto|cpu|gpu|cuda|mps|rocm|vulkan|xpu",
        "where the layers run (auto: on a GPU if it works and is faster)",
    )
    dtype: str = _option(
        parsers.choice("auto", *SAFETENSORS),
        "auto",
        "auto|bf16|fp16|fp32|int8",
        "compute precision (auto: that of the model's files)",
    )
    threads: int | None = _option(
        parsers.integer(1, 1024), None, "N", "compute threads (default: all useful cores that are free)"
    )
    deterministic: bool = _option(
        parsers.boolean, True, "", "bit-identical output, regardless of batching and failover"
    )
    exact: bool = _option(parsers.boolean, True, "", "the same as --deterministic")
    fast: bool = _option(
        parsers.boolean, False, "", "use the fastest arithmetic; results may vary slightly with the batch"
    )
    kernels: str = _option(
        parsers.choice("auto", "library"),
        "auto",
        "auto|library",
        "for GGUF models on a CPU: meshd's own kernels where it has them, or only llama.cpp's",
    )
    context: int | None = _option(
        parsers.integer(16), None, "N", "context length: maximum tokens of prompt and response (default: the model's)"
    )
    kv_type: str | None = _option(
        parsers.choice(*KV_TYPES),
        None,
        "f16|q8",
        "KV cache type of this node's models, for the whole room; q8 nearly doubles the context"
        " (default: the room's current type, initially f16)",
    )
    max_sessions: int | None = _option(
        parsers.integer(1, 65536),
        None,
        "N",
        "maximum requests that are running or waiting; further ones get 429"
        f" (default: {DEFAULT_SESSIONS} run, and others wait)",
    )
    max_queue: int | None = _option(
        parsers.integer(1, 65536),
        None,
        "N",
        "maximum steps queued beyond one batch before new requests are refused"
        f" (default: {_DEFAULT_QUEUED_STEPS}, and new requests wait)",
    )
    max_batch: int | None = _option(
        parsers.integer(1, 4096), None, "N", "maximum requests in one batch (default: max-sessions)"
    )
    prefix_cache_mb: int | None = _option(
        parsers.megabytes, None, "N", "prefix cache size, 0 = off (default: the KV memory that requests do not use)"
    )
    prefix_cache_ttl: float = _option(parsers.seconds(0, 1e9), 3600.0, "S", "seconds an unused prefix is kept")
    spare_disk_mb: int | None = _option(
        parsers.megabytes_or_auto,
        None,
        "N|auto",
        "disk space for spare layers, used if their only node fails, 0 = off (default: auto, leaves a fifth or 10 GB free)",
    )
    cache_disk_mb: int | None = _option(
        parsers.megabytes_or_auto,
        None,
        "N|auto",
        "disk space for the prompt cache, 0 = off (default: auto, only the system prompts of launched agents)",
    )
    copies: bool = _option(
        parsers.boolean,
        True,
        "",
        "replicate the KV cache of running requests to a standby, for fast failover. When off, a node also fetches no"
        " cached prompt from others, keeps none on its disk, and prefills simultaneous prompts separately",
    )
    copy_mbit: float | None = _option(
        parsers.number(0.1, 1e6), None, "N", "limit KV replication to N Mbit/s (default: measured)"
    )
    draft: str = _option(
        parsers.draft,
        "auto",
        "M",
        "draft model for speculative decoding: auto, off, or a small model with the same vocabulary",
    )
    tensor_parallel: bool = _option(
        parsers.boolean,
        False,
        "",
        "split matrix multiplications with a replica on a wired link that also sets this",
    )
    generation_config: bool = _option(
        parsers.boolean, True, "", "take default sampling parameters from the model's generation config"
    )
    drain_battery: int = _option(
        parsers.integer(0, 100),
        15,
        "N",
        "drain this node when it is unplugged and its battery is below N percent; 0 = never",
    )
    yield_: bool | None = _option(
        parsers.boolean,
        None,
        "",
        "yield to other programs that need this device, and hand requests over before it sleeps"
        " (default: on with a battery or a desktop)",
    )
    route_explore_share: float = _option(
        parsers.number(0, 1), 0.3, "F", "fraction of requests that explore routes with few measurements"
    )
    route_weight_alpha: float = _option(
        parsers.number(0, 100), 1.0, "F", "exponent of speed when choosing among measured routes"
    )
    route_stats_half_life: float = _option(
        parsers.seconds(1, 1e9), 600.0, "S", "half-life of a route's measurements in seconds"
    )
    route_min_sample_tokens: int = _option(
        parsers.integer(1, 1 << 20), 8, "N", "minimum response length in tokens for measuring a route"
    )
    route_share: bool = _option(
        parsers.boolean, False, "", "exchange route statistics with the nodes that also set this"
    )
    route_seed: int | None = _option(parsers.integer(0), None, "N", "fixed seed for route choice (for tests)")
    preset: str = _option(parsers.choice("room", "lan", "test"), "room", "room|lan|test", "gossip timing")
    detector: str = _option(parsers.choice("swim", "window"), "swim", "swim|window", "failure detector")
    name: str = _option(parsers.node_name, "", "TEXT", "label of this node, spelled in ASCII (default: host name)")
    state_dir: Path | None = _option(
        parsers.path, None, "DIR", "folder for identity, models and statistics (default: the platform's)"
    )
    models_dir: Path | None = _option(parsers.path, None, "DIR", "folder for the models (default: STATE-DIR/models)")
    config: Path | None = _option(parsers.path, None, "FILE", "settings file (default: STATE-DIR/meshd.toml if there)")
    event_log: str = _option(parsers.choice("json", "text"), "text", "json|text", "format of the event log on stdout")
    log_level: str = _option(
        parsers.choice("debug", "info", "warning", "error"),
        "info",
        "debug|info|warning|error",
        "minimum severity to log",
    )
    log_time: bool = _option(parsers.boolean, False, "", "begin each line of text with the time and the level")

    @property
    def state(self) -> Path:
        """The state folder."""
        return self.state_dir if self.state_dir is not None else default_state_dir()

    @property
    def store(self) -> Path:
        """The folder of the model store."""
        return self.models_dir if self.models_dir is not None else self.state / "models"

    @property
    def may_install(self) -> bool:
        """Whether this node may download and install an inference engine automatically."""
        return not self.offline if self.install_engine is None else self.install_engine

    @property
    def follows_room(self) -> bool:
        """Whether this node serves every model on the shared model list."""
        return self.room_models if self.room_models is not None else self.model is None and self.layers is None

    @property
    def models(self) -> tuple[str, ...]:
        """The models of the ``model`` setting, split at its commas."""
        return tuple(parsers.split_models(self.model)) if self.model else ()

    @property
    def sessions(self) -> int:
        """The maximum number of sessions of one model that run on this node."""
        return self.max_sessions or DEFAULT_SESSIONS

    @property
    def queued_steps(self) -> int:
        """The number of steps beyond one batch at which an engine takes no new sessions."""
        return self.max_queue or _DEFAULT_QUEUED_STEPS

    @property
    def batch(self) -> int:
        """The maximum number of sessions in one engine batch."""
        return self.max_batch if self.max_batch is not None else self.sessions

    @property
    def mesh_key_path(self) -> Path:
        return self.mesh_key if self.mesh_key is not None else self.state / "mesh.key"

    @property
    def given_hosts(self) -> tuple[str, ...]:
        """The host names and addresses that are explicitly configured for this node."""
        advertised = (endpoint.host for endpoint in (self.advertise, self.advertise_http) if endpoint is not None)
        return (*advertised, *self.host_names)

    def speaks_https(self, *, keyed: bool = True) -> bool:
        """Return whether the node serves HTTPS. ``--tls auto`` takes effect only with a mesh key."""
        return self.tls_cert is not None or (self.tls == "auto" and keyed)


# This maps each setting's name to its `Config` field. A trailing underscore is stripped, because ``yield`` is a Python
# keyword and so has the field ``yield_``.
_FIELDS: Final = {f.name.removesuffix("_"): f for f in fields(Config)}
# These are the names of the boolean settings.
_SWITCHES: Final = frozenset(name for name, f in _FIELDS.items() if f.metadata["parse"] is parsers.boolean)


def flag_of(key: str) -> str:
    """Return a setting's flag: ``kv_reserve`` -> ``--kv-reserve``."""
    return "--" + key.removesuffix("_").replace("_", "-")


def _did_you_mean(given: str, known: Iterable[str], *, show: Callable[[str], str] = str) -> str:
    """Suggest the closest setting, as `user_text.did_you_mean` does, but also for other servers' setting names."""
    name = user_text.plain(given).lstrip("-").replace("-", "_").lower()
    return user_text.did_you_mean(_FOREIGN_SETTING_NAMES.get(name, name), known, show=show)


def _flags(argv: Sequence[str]) -> list[str]:
    """Normalise flags for argparse: ``--Capacity_MB`` to ``--capacity-mb``, ``—mdns=false`` to ``--no-mdns``.

    Raises UsageError for an unknown flag, suggesting the closest one.
    """
    known = {*_FIELDS, *(f"no_{name}" for name in _SWITCHES), "help"}
    found: list[str] = []
    words = list(argv)
    while words:
        word = user_text.plain_flag(words.pop(0))
        if not re.match(r"--?[^\W\d]{2}", word):  # Values, negative numbers and -h pass through unchanged.
            found.append(word)
            continue
        name, given, value = word.partition("=")
        key = user_text.find_key(name, known)
        if key is None:
            near = _did_you_mean(name, known, show=flag_of)
            raise UsageError(f"unknown flag {name}{near or '; see meshd start --help'}")
        if key in _SWITCHES and (given or (words and words[0].lower() in parsers.BOOLEAN_WORDS)):
            value = value if given else words.pop(0)
            key = key if _parse_value(key, value, flag_of(key)) else f"no_{key}"
            given = ""
        found.append(flag_of(key) + (f"={value}" if given else ""))
    return found


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message}; see meshd start --help")


# These are the sections of `meshd start --help`, in order. All other settings follow under "tuning".
_HELP_GROUPS: Final = {
    "everyday": "model join name http capacity_mb context keep_alive yield state_dir models_dir config",
    "models and layers": "room_models layers target_replicas spare_disk_mb offline draft generation_config",
    "engine": "device gpu_mb dtype threads deterministic install_engine llama_mirror llama_archive",
    "network": "mesh advertise advertise_http next mdns beacon",
    "HTTPS": "tls tls_cert tls_key",
    "access": "mesh_key insecure_lan api_key_file open_read host_names allow_origin admit allow_upgrades upgrades_from",
    "memory and queues": "kv_type kv_reserve max_sessions max_queue prefix_cache_mb prefix_cache_ttl cache_disk_mb",
    "log": "event_log log_level log_time",
}
_RARE_SETTINGS: Final = (  # The help lists these aliases and fine-tuning settings by name only.
    "exact",
    "fast",
    "kv",
    "lane_fraction",
    "max_batch",
    "preset",
    "detector",
    *(key for key in _FIELDS if key.startswith("route_")),
)
_DESCRIPTION: Final = """\
Run this device's node in the foreground. Ctrl-C hands its requests over and
stops it; a second Ctrl-C stops it immediately.

examples:
  meshd start --model smollm2-135m
  meshd start --join 10.0.0.11:8091 --capacity-mb 4GB"""
_EPILOG: Final = """\
Each flag is also a key of meshd.toml (kv_reserve) and a variable
(MESHD_KV_RESERVE). A flag wins over a variable, a variable over the file."""


def _help_line(key: str) -> str:
    """Return a setting's description with its default, escaped for argparse."""
    option = _FIELDS[key]
    text: str = option.metadata["help"]
    if isinstance(option.default, bool):
        text += f" (default: {'on' if option.default else 'off'})"
    elif option.default not in (None, (), "") and "(default" not in text:
        text += f" (default: {option.default})"
    return text.replace("%", "%%")


def _parser() -> argparse.ArgumentParser:
    rare = f"Rarely needed, and explained in docs/configuration.md: {', '.join(map(flag_of, _RARE_SETTINGS))}."
    parser = _Parser(
        prog="meshd start",
        usage="meshd start [FLAGS]",
        description=_DESCRIPTION,
        epilog=textwrap.fill(rare, 78, break_on_hyphens=False) + "\n\n" + _EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        argument_default=argparse.SUPPRESS,
        allow_abbrev=False,
    )
    groups = {title: parser.add_argument_group(title) for title in (*_HELP_GROUPS, "tuning")}
    titles = {key: title for title, keys in _HELP_GROUPS.items() for key in keys.split()}
    for key in dict.fromkeys((*titles, *_FIELDS)):
        option, group = _FIELDS[key], groups[titles.get(key, "tuning")]
        text = argparse.SUPPRESS if key in _RARE_SETTINGS else _help_line(key)
        if key in _SWITCHES:
            group.add_argument(flag_of(key), dest=key, action=argparse.BooleanOptionalAction, help=text)
        else:
            group.add_argument(
                flag_of(key),
                dest=key,
                action="append" if key == "model" else "store",
                metavar=option.metadata["metavar"],
                help=text,
            )
    return parser


def _parse_value(key: str, raw: Any, where: str) -> Any:
    """Parse one value from text or a TOML type."""
    option = _FIELDS[key]
    if key in _SWITCHES and isinstance(raw, bool):
        return raw
    text = ",".join(user_text.unquoted(str(each)) for each in (raw if isinstance(raw, list) else [raw]))
    parse = option.metadata["parse"]
    try:
        return parse(text if parse in parsers.VERBATIM else user_text.plain(text))
    except ValueError as problem:
        raise UsageError(f"{where}: {problem}") from None


def _from_file(path: Path, *, required: bool) -> dict[str, Any]:
    try:
        text = user_text.read(path)
        table = user_text.parse_toml(text)
    except FileNotFoundError:
        if required:
            raise UsageError(f"--config: no file {path}") from None
        return {}
    except OSError as problem:
        reason = f"{path} cannot be read: {problem.strerror or problem}"
        if required:
            raise UsageError(f"--config: {reason}") from None
        raise LocalError(f"{reason}; choose another folder with --state-dir") from None
    except user_text.Unreadable as problem:
        raise UsageError(f"{path}: {problem}") from None
    found: dict[str, Any] = {}
    for given, raw in table.items():
        line = f" (line {number})" if (number := user_text.line_of(text, given)) else ""
        key, value = _resolve_file_key(given, raw)
        if key is None and isinstance(raw, dict):
            raise UsageError(f"{path}: settings belong to no section; remove the line [{given}]")
        if key is None:
            near = _did_you_mean(given, _FIELDS)
            raise UsageError(f"{path}: unknown key {given!r}{line}{near or '; meshd start --help lists all'}")
        if key in found:
            raise UsageError(f"{path}: {key} is set twice{line}")
        try:
            found[key] = _parse_value(key, value, f"{path}: {key}")
        except UsageError as problem:
            raise UsageError(problem.message + line) from None
        if _FIELDS[key].metadata["parse"] is parsers.key_file:
            found[key] = _relative_to_settings(found[key], path)
    return found


def _relative_to_settings(file: Path, settings: Path) -> Path:
    """Resolve a path from a settings file relative to that file's folder.

    The path is returned unchanged if it exists only relative to the working directory.
    """
    beside = settings.absolute().parent / file
    is_only_in_cwd = os.access(file, os.F_OK) and not os.access(beside, os.F_OK)
    return file if is_only_in_cwd else beside


def _resolve_file_key(given: str, raw: Any) -> tuple[str | None, Any]:
    """Return the setting name and value for an entry in the settings file. The name is None if the key is unknown.

    A ``no-`` prefix negates a boolean setting, as in ``no-mdns``.
    """
    key = user_text.find_key(given, _FIELDS)
    if key is None and isinstance(raw, bool):
        denied = user_text.find_key(given, {f"no_{name}" for name in _SWITCHES})
        return (denied.removeprefix("no_"), not raw) if denied else (None, raw)
    return key, raw


def load(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Load the configuration. ``--help`` prints and exits 0.

    Raises UsageError, or LocalError for a missing key file or an unreadable state folder.
    """
    return settled(as_given(argv, environ))


def as_given(argv: Sequence[str], environ: Mapping[str, str] = os.environ) -> Config:
    """Load the settings without filling in derived defaults, for commands that do not start a node.

    This raises the same errors as `load`.
    """
    flags, rest = _parser().parse_known_args(_flags(argv))
    if rest:
        raise UsageError(f"{rest[0]!r} follows no flag: a model is given as --model NAME, text with spaces in quotes")
    given = {key: _parse_value(key, raw, flag_of(key)) for key, raw in vars(flags).items()}
    env = {
        key: _parse_value(key, environ[f"MESHD_{key.upper()}"], f"MESHD_{key.upper()}")
        for key in _FIELDS
        if environ.get(f"MESHD_{key.upper()}")
    }
    for name in environ:
        key = name.removeprefix("MESHD_").lower()
        # Some MESHD_ environment variables are not settings, so warn only about names that look like a misspelled
        # setting.
        if key == name.lower() or key in _FIELDS:
            continue
        if near := user_text.did_you_mean(key, _FIELDS, show=lambda field: f"MESHD_{field.upper()}", likeness=0.8):
            _log.warning("%s is not a setting%s", name, near)
    early = _config({**env, **given})
    path = early.config or early.state / "meshd.toml"
    file = _from_file(path, required=early.config is not None)
    return _config({**_fold_aliases(file), **_fold_aliases(env), **_fold_aliases(given)})


def _config(values: Mapping[str, Any]) -> Config:
    return Config(**{_FIELDS[key].name: value for key, value in values.items()})


def _fold_aliases(given: dict[str, Any]) -> dict[str, Any]:
    """Fold the aliases ``exact`` and ``fast`` into ``deterministic``."""
    said = [given[word] == on for word, on in (("exact", True), ("fast", False)) if word in given]
    return {**given, "deterministic": all(said)} if said else given


def _check_tls(config: Config) -> None:
    if (config.tls_cert is None) != (config.tls_key is None):
        given, lacking = ("--tls-cert", "--tls-key") if config.tls_cert else ("--tls-key", "--tls-cert")
        raise UsageError(f"{given} needs {lacking}; one file may hold both")
    if config.tls_cert is not None and config.tls == "auto":
        raise UsageError("--tls auto makes its own certificates: leave out either it, or --tls-cert and --tls-key")


def settled(config: Config) -> Config:
    """Fill in derived defaults and reject conflicting settings."""
    keyed = file_exists(config.mesh_key_path, "--mesh-key" if config.mesh_key is not None else "--state-dir")
    if config.mesh_key is not None and not keyed:
        raise LocalError(f"--mesh-key: no file {config.mesh_key}; make one with `meshd key new`")
    host = "0.0.0.0" if keyed else "127.0.0.1"
    http = config.http or Endpoint("", HTTP_PORT)
    mesh = config.mesh or Endpoint("", MESH_PORT)
    http, mesh = (replace(endpoint, host=endpoint.host or host) for endpoint in (http, mesh))
    for endpoint, flag in ((http, "--http"), (mesh, "--mesh")):
        if not keyed and not endpoint.is_loopback and not config.insecure_lan:
            raise UsageError(
                f"{flag} {endpoint} is not loopback and there is no mesh key: make one with `meshd key new`,"
                " or pass --insecure-lan"
            )
    if http.port == mesh.port and http.port and http.host == mesh.host:
        raise UsageError(f"--http and --mesh are both {http}")
    for endpoint in config.join:
        if endpoint.port == http.port and http.port:
            raise UsageError(f"--join: {endpoint} is the HTTP port; give the mesh port, {mesh.port} here")
    if config.tls_cert and config.tls_cert.suffix.lower() in (".pfx", ".p12"):
        config = replace(config, tls_key=config.tls_key or config.tls_cert)
    _check_tls(config)
    yields = device.is_personal() if config.yield_ is None else config.yield_
    return replace(config, http=http, mesh=mesh, name=config.name or default_name(), yield_=yields)
