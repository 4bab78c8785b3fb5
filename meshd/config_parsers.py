"""Parsers for the setting values in `config.py`.

Each parser takes the user's text and raises a descriptive ValueError if it is invalid. The functions that take bounds
or choices return a parser.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Final

from meshd import node_names, user_text
from meshd.models.catalog import is_short_name
from meshd.models.dtypes import SAFETENSORS
from meshd.models.hash_draft import parse_hash_draft
from meshd.models.hash_model import parse_hash_model
from meshd.models.names import ascii_name, without_host
from meshd.vocabulary import HTTP_PORT, MAX_MODELS, MESH_PORT, Endpoint, LayerRange, is_model_name, is_node_name

_ALIASES: Final = {  # This maps the value names that other programs use to ours.
    "bfloat16": "bf16",
    "float16": "fp16",
    "half": "fp16",
    "f16": "fp16",
    "fp16": "f16",
    "q8_0": "q8",
    "float32": "fp32",
    "f32": "fp32",
    "warn": "warning",
}
BOOLEAN_WORDS: Final = {
    "1": True,
    "true": True,
    "yes": True,
    "on": True,
    "0": False,
    "false": False,
    "no": False,
    "off": False,
}


def _endpoint(default_port: int) -> Callable[[str], Endpoint]:
    def parse(text: str) -> Endpoint:
        if "://" in text:
            raise ValueError(f"{text!r} is a URL; give HOST:PORT")
        return _idna_encoded(Endpoint.parse(text, default_port))

    return parse


def listen_address(default_port: int) -> Callable[[str], Endpoint]:
    """Return a parser for a listen address. For a bare port, `config.settled` fills in the default host."""

    def parse(text: str) -> Endpoint:
        port = text.strip().removeprefix(":")
        if port.isascii() and port.isdecimal():
            return replace(Endpoint.parse(f"localhost:{port}"), host="")
        return _endpoint(default_port)(text)

    return parse


def _idna_encoded(endpoint: Endpoint) -> Endpoint:
    """Return the endpoint with its host IDNA-encoded, as resolvers and HTTP headers expect."""
    try:
        return replace(endpoint, host=endpoint.host.encode("idna").decode())
    except UnicodeError:
        raise ValueError(f"{endpoint.host[:200]!r} cannot be the name of a host") from None


def advertised_address(text: str) -> Endpoint:
    """Parse an advertised address. Reject wildcards: peers receive it verbatim and would dial themselves."""
    endpoint = _endpoint(0)(text)
    if endpoint.is_any:
        raise ValueError(
            f"{text!r} is not an address that a peer can reach; give that of an interface, or leave it out"
        )
    return endpoint


def outside_address(text: str, default_port: int) -> Endpoint:
    """Parse the address at which members reach a node from the internet."""
    if "/" in text:
        raise ValueError(f"{text!r} is a URL; give HOST or HOST:PORT")
    endpoint = _idna_encoded(Endpoint.parse(text, default_port))
    if endpoint.is_any or endpoint.is_loopback or not endpoint.port or "%" in endpoint.host:
        raise ValueError(f"{text!r} cannot be reached from outside; give the router's public address, or a name for it")
    return endpoint


def mesh_addresses(text: str) -> tuple[Endpoint, ...]:
    """Parse mesh addresses. Users often paste a URL or the HTTP port, so the error names the right port."""
    found = []
    for part in filter(None, (p.strip() for p in text.split(","))):
        if "://" in part:
            raise ValueError(f"{part!r} is a URL; give the mesh address, HOST:{MESH_PORT} by default")
        endpoint = _idna_encoded(Endpoint.parse(part, MESH_PORT))
        if endpoint.port == HTTP_PORT:
            raise ValueError(f"{part!r} is the HTTP port; give the mesh port, {endpoint.host}:{MESH_PORT} by default")
        found.append(endpoint)
    if not found:
        raise ValueError("no address given")
    return tuple(found)


def host_names(text: str) -> tuple[str, ...]:
    """Parse host names. A port is dropped, since the Host check ignores it."""
    names = text.replace(",", " ").split()
    for name in names:
        if not re.fullmatch(r"[\w.-]{1,253}(:\d+)?", name):
            raise ValueError(f"{name!r} is not a host name such as llm.example.org")
    return tuple(name.partition(":")[0] for name in names)


def origins(text: str) -> tuple[str, ...]:
    """Parse CORS origins into the form that browsers send.

    The wildcard ``*`` may replace the port, the whole origin, or the host after a non-HTTP scheme, as in ``app://*``.
    """
    origins = []
    for origin in text.lower().replace(",", " ").split():
        exact = r"[a-z][a-z\d+.-]*://([\w.-]+|\[[\da-f:]+\])(:\d+|:\*)?/?"
        if not re.fullmatch(rf"\*|{exact}|(?!https?:)[a-z][a-z\d+.-]*://\*", origin, re.ASCII):
            raise ValueError(f"{origin!r} is not an origin such as https://example.org, http://localhost:* or app://*")
        default_port = {"http": ":80", "https": ":443"}.get(origin.partition(":")[0], "")
        origins.append(origin.removesuffix("/").removesuffix(default_port))
    return tuple(origins)


def layer_range(text: str) -> LayerRange | None:
    """Parse a layer range such as ``0..15``, or return None for ``auto``. Raises ValueError."""
    if text.strip().lower() == "auto":
        return None
    # meshd prints a range as 0:15 in route descriptions and as 0,15 in JSON, so both forms are accepted too.
    return LayerRange.parse(re.sub(r"(?<=\d)\s*[:,]\s*(?=\d)", "..", text))


def split_models(text: str) -> list[str]:
    """Split a comma-separated model list, keeping a synthetic test model's ``,key=value`` options attached."""
    return [name.strip() for name in re.split(r",(?!\s*\w+=)", text)]


def models(text: str) -> str:
    """Parse a list of models. If a model is listed twice, its last options win."""
    names = {name.partition(",")[0]: name for name in map(model_name, split_models(text))}.values()
    if len(names) > MAX_MODELS:
        raise ValueError(f"{len(names)} models are given; a node serves at most {MAX_MODELS}")
    return ",".join(names)


def model_name(text: str) -> str:
    """Parse one ``--model`` value. Raises ValueError, or UsageError for an invalid synthetic test model."""
    plain = user_text.plain(text)
    # Punctuation is normalised to ASCII only in these kinds of name. Any other text may be a file name that really
    # contains a typographic dash.
    if is_short_name(plain) or "/" in plain or plain.startswith("hash:"):
        text = plain
    if text.startswith("hash:"):
        parse_hash_model(text)
        return text
    text = ascii_name(without_host(text))
    if not is_model_name(text):
        raise ValueError(
            f"{text!r} is not a model name; a folder or a .gguf is pulled first (meshd pull), which prints its name"
        )
    base, variant, dtype = text.partition("@")
    if variant and dtype.lower() not in SAFETENSORS:
        raise ValueError(
            f"{text!r}: {dtype!r} is not one of {', '.join(SAFETENSORS)}; a revision is pulled first (meshd pull {text}), "
            f"and started as {base}"
        )
    return f"{base}{variant}{dtype.lower()}"


def draft(text: str) -> str:
    """Parse ``auto``, ``off`` or the name of a draft model."""
    if text.lower() in ("auto", "off"):
        return text.lower()
    if not text.startswith("hash:"):
        return model_name(text)
    parse_hash_draft(text)
    return text


def node_name(text: str) -> str:
    """Parse a node name and transliterate it to ASCII."""
    name = node_names.spelled(text)
    if not (text.isprintable() and is_node_name(name)):
        raise ValueError(f"{text!r} is not a name: one line, of 1 to 64 characters when it is spelled in ASCII")
    return name


def boolean(text: str) -> bool:
    """Parse a boolean, such as ``true``, ``no``, ``on`` or ``0``."""
    if text.strip().lower() not in BOOLEAN_WORDS:
        raise ValueError(f"{text!r} is not true or false")
    return BOOLEAN_WORDS[text.strip().lower()]


def integer(low: int, high: int = 1 << 40) -> Callable[[str], int]:
    """Return a parser for an integer from ``low`` to ``high`` inclusive."""

    def parse(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            raise ValueError(f"{text!r} is not a whole number") from None
        if not low <= value <= high:
            raise ValueError(f"{text} is not between {low} and {high}")
        return value

    return parse


def hashed_url(text: str) -> str:
    """Parse a URL or path that ends in its SHA-256."""
    if not re.fullmatch(r".+#sha256=[0-9a-fA-F]{64}", text.strip()):
        raise ValueError(f"{text!r} must end in #sha256= and the 64 digits that `sha256sum` prints for the file")
    return text.strip()


def node_ids(text: str) -> tuple[str, ...]:
    """Parse a list of node ids."""
    ids = text.lower().replace(",", " ").split()
    if not ids or not all(re.fullmatch("[0-9a-f]{32}", each) for each in ids):
        raise ValueError(f"{text!r} is not a list of node ids; `meshd identity show` prints a device's id")
    return tuple(ids)


def megabytes(text: str) -> int:
    """Parse a size such as ``512`` or ``4GB``, in MB."""
    return integer(0)(str(user_text.parse_mb(text)))


def megabytes_or_auto(text: str) -> int | None:
    """Parse a size such as ``4GB`` into MB, or return None for ``auto``."""
    return None if text.strip().lower() == "auto" else megabytes(text)


def number(low: float, high: float) -> Callable[[str], float]:
    """Return a parser for a number or percentage from ``low`` to ``high`` inclusive."""

    def parse(text: str) -> float:
        try:
            value = float(text[:-1]) / 100 if text.endswith("%") else float(text)
        except ValueError:
            raise ValueError(f"{text!r} is not a number") from None
        if not low <= value <= high:  # This also rejects NaN.
            raise ValueError(f"{text} is not between {low:g} and {high:g}")
        return value

    return parse


def seconds(low: float, high: float) -> Callable[[str], float]:
    """Return a parser for a duration such as ``90`` or ``5m``."""
    return lambda text: number(low, high)(str(user_text.parse_seconds(text)))


def choice(*allowed: str) -> Callable[[str], str]:
    """Return a parser that accepts one of the ``allowed`` words, or an alias of one."""

    def parse(text: str) -> str:
        word = text.strip().lower()
        word = word if word in allowed else _ALIASES.get(word, word)
        if word not in allowed:
            raise ValueError(f"{text!r} is not one of {', '.join(allowed)}")
        return word

    return parse


def path(text: str) -> Path:
    """Parse a path, and expand ``~``."""
    if not text or "\0" in text:  # An empty path would silently mean the working directory.
        raise ValueError(f"{text!r} is not a path")
    try:
        return Path(text).expanduser()
    except RuntimeError as error:  # The user in a ``~user`` prefix may not exist.
        raise ValueError(f"{text!r}: {error}") from None


def beacon(text: str) -> str | None:
    """Parse the channel for discovery beacons: ``ble``, ``-`` for stdio, or a path, which is made absolute.

    Returns None for ``off``.
    """
    word = text.strip().lower()
    if BOOLEAN_WORDS.get(word):
        raise ValueError(f"{text!r} names no channel; give ble, the path of a file or serial port, or -")
    if word in BOOLEAN_WORDS or word == "none":
        return None
    return {"ble": "ble", "bluetooth": "ble", "-": "-"}.get(word) or str(path(text).absolute())


def key_file(text: str) -> Path:
    """Parse the path of a key file. If the text is the key itself, reject it without echoing it."""
    # The error omits the text because it is a secret.
    if re.search(r"\bmesh-(key-v1:|[0-9a-f]{40})", text, re.IGNORECASE):
        raise ValueError("this is a key; give the file that holds it, or add a mesh key with `meshd key add LINE`")
    if "PRIVATE KEY-----" in text:
        raise ValueError("this is a key; give the file that holds it")
    return path(text)


VERBATIM: Final = (path, key_file, beacon, hashed_url, models, draft, str.strip)
"""The parsers whose input may be a file name, and therefore skips Unicode normalisation (of dashes, for example)."""
