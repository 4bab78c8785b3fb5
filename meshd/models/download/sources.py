"""Recognises a model's source in what a user typed: a short name, a name or address on the hub, a folder or a GGUF file.

Looks at the disk, never at the network. Errors: UsageError, with the nearest thing that would work.
"""

from __future__ import annotations

import math
import os
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from meshd import user_text
from meshd.errors import UsageError
from meshd.models.catalog import (
    BUILT_IN,
    CATALOG,
    GGUF_SUFFIX,
    CatalogEntry,
    family_of,
    hub_names,
    listed,
    sizes_of,
    with_quantisation,
)
from meshd.models.dtypes import SAFETENSORS
from meshd.models.formats.manifest import Provenance
from meshd.models.gguf.reader import gguf_name
from meshd.models.names import ascii_name, without_host
from meshd.models.quantize.mixtures import mixture_named
from meshd.models.side_files import is_side_file
from meshd.vocabulary import is_model_name

_CACHED: Final = "models--"
_REVISION: Final = re.compile(r"[\w.][\w./-]{0,200}", re.ASCII)
_NO_MODELS: Final = ("datasets", "spaces", "collections", "papers", "blog", "docs")  # sections of the hub's site
_FORMS: Final = "give a name that `meshd run` offers, org/name or org/name:Q4_K_M of the hub, a folder, or a .gguf file"
_FROM_OLLAMA: Final = "`meshd search WORDS` finds more, also the models of Ollama's library"


@dataclass(frozen=True, slots=True)
class Source:
    """Where a model comes from, and the name it is stored under."""

    kind: str  # hub | folder | gguf
    name: str
    place: str  # a path or a repository
    revision: str = ""  # of a repository: a branch, a tag or a commit
    endpoint: str | None = None  # the hub's address, if not the usual one
    quantised: bool = False  # a GGUF stays as it is
    tag: str = ""  # which GGUF of a repository: `hub_choice.gguf_models`
    mixture: str = ""  # the checkpoint at ``place`` is quantised to this, such as Q4_K_M
    projector: Path | None = None  # of a GGUF that has it elsewhere than beside it
    checkpoint: str = ""  # of a short name: the repository to quantise if this GGUF cannot be had
    origin: Provenance = field(default_factory=Provenance)  # goes into the manifest
    hashes: Mapping[Path, str] = field(default_factory=dict)  # that another program has recorded for local files

    @property
    def local(self) -> bool:
        return self.kind in ("folder", "gguf")


def recognise(given: str, *, quantised: bool = False, known: Collection[str] = (), room_mb: float = math.inf) -> Source:
    """The source that ``given`` means. ``quantised``: a short name means its GGUF, unless it ends in ``@dtype`` or is itself
    among the ``known`` names, which are also suggested for a typo. ``room_mb``: see `suggestion`."""
    given = user_text.unquoted(given.strip())
    text = without_host(given)
    if not given or "\0" in text:
        raise UsageError(f"{given!r} is not a model to pull: {_FORMS}")
    if text != given and "ollama." not in given.lower() and ("/" not in text or text.partition("/")[0] in _NO_MODELS):
        raise UsageError(
            f"{given[:200]!r} is not the page of a model, which looks like https://huggingface.co/ORG/NAME"
        )
    if re.match(r"(https?|ftp)://", text, re.IGNORECASE):
        raise UsageError(
            f"{given[:200]!r} is not on huggingface.co: download the model and give its path, or name a mirror in HF_ENDPOINT"
        )
    local = None if text.lower() == BUILT_IN else _on_disk(text)
    source = local or _on_hub(text, known, quantised=quantised)
    if source is None:
        raise UsageError(f"{given[:200]!r} cannot be pulled{suggestion(text[:200], known, room_mb)}")
    return source


def is_on_disk(given: str) -> bool:
    """Whether ``given`` means a file or a model's folder here, although it could be a model's name too."""
    return os.path.isfile(given if given.lower().endswith(".gguf") else f"{given}/config.json")  # noqa: PTH113  never raises


def to_quantize(given: str, mixture: str, known: Collection[str] = ()) -> Source:
    """The checkpoint that ``given`` means, as the source of a GGUF in that ``mixture``."""
    source, mixture = recognise(given, known=known), mixture_named(mixture)
    if source.kind == "gguf" or source.tag:
        raise UsageError(f"{given[:200]!r} is a GGUF already: --quantize takes a checkpoint of safetensors")
    name = source.name if source.local else source.place
    return replace(source, name=f"{name}:{mixture}", quantised=True, mixture=mixture)


def fingerprint(source: Source) -> str:
    """A text that changes when a file of a local source does. Raises OSError."""
    path = Path(source.place)
    parts = (part for part in path.parent.iterdir() if gguf_name(part) == gguf_name(path))
    found = parts if source.kind == "gguf" else path.iterdir()
    files = {str(file): file.stat() for file in found if not is_side_file(file.name) and file.is_file()}
    return ascii([source.quantised, *sorted((name, its.st_size, its.st_mtime_ns) for name, its in files.items())])


def _on_hub(text: str, known: Collection[str], *, quantised: bool) -> Source | None:
    base, at, revision = text.partition("@")
    base = base.rstrip("/").removesuffix(":latest")  # Ollama's default tag
    row, names = listed(base), hub_names(base)
    if row is not None and revision in SAFETENSORS:
        if not row.checkpoint_mb:
            raise UsageError(f"{base} is a GGUF, which is computed as it is: leave out @{revision}")
        return _on_hub(base, known, quantised=False)
    if is_model_name(base) and revision in SAFETENSORS:
        raise UsageError(
            f"{text[:200]!r} is {base} computed in another dtype: pull {base}, and start with --model {text[:200]}"
        )
    name = names[0] if names else base
    if row is not None and row.checkpoint_mb and (not quantised or (row.name == BUILT_IN and BUILT_IN in known)):
        name = row.repository
    place, _, tag = name.partition(":")
    if not is_model_name(name) or "/" not in place or (at and not _REVISION.fullmatch(revision)):
        return None
    if row is not None and row.name == BUILT_IN and not tag:
        name = BUILT_IN
    sized, _ = with_quantisation(base)
    checkpoint = sized.repository if sized and place == sized.repository + GGUF_SUFFIX and not revision else ""
    origin = Provenance("" if revision == "main" else revision)
    return Source("hub", name, place, revision, tag=tag, checkpoint=checkpoint, origin=origin)


def _on_disk(text: str) -> Source | None:
    """The file or folder that ``text`` names; None if it is not meant as a path."""
    try:
        path = Path(text).expanduser()
    except RuntimeError:  # ~nobody/x
        raise UsageError(f"{text[:200]!r}: no such user; your own home folder is ~/") from None
    if os.sep == "/" and "\\" in text and not _exists(path.exists):
        raise UsageError(f"{text[:200]!r} has the backslashes of Windows: write / here; under WSL, C:\\ is /mnt/c/")
    looks_local = text.startswith((".", "~")) or path.is_absolute() or (os.sep != "/" and os.sep in text)
    place, tagged, _ = text.partition(":")
    if path.suffix.lower() == ".gguf" and not (tagged and "/" in place and is_model_name(text)):
        if not _exists(path.is_file):
            raise UsageError(f"{text[:200]!r}: no such GGUF file{_beside(path)}")
        return Source("gguf", _name_from(gguf_name(path)), str(path.absolute()))  # a link's own name may name a part
    if _exists(path.is_dir) and (looks_local or (path / "config.json").is_file()):
        return _folder(path.resolve())
    if _exists(path.is_file) and not hub_names(text):
        raise UsageError(f"{text[:200]!r} {_not_a_model(path)}")
    if looks_local:
        raise UsageError(f"{text[:200]!r}: no such folder{_beside(path)}")
    return None


def _not_a_model(file: Path) -> str:
    """What to do with a file that is not named like a GGUF."""
    match file.suffix.lower():
        case ".safetensors" | ".json":
            return f"is one file of a model: give its folder, {file.absolute().parent}"
        case ".zip" | ".tar" | ".gz" | ".7z":
            return "is an archive: unpack it and give the folder"
        case ".crdownload" | ".part":
            return "is an unfinished download: let the browser finish it"
        case ".lnk":
            return "is a Windows shortcut: give the file that it points to"
    link = f"ln -s {shlex.quote(str(file.absolute()))} NAME.gguf && meshd pull ./NAME.gguf"
    return f"has no name that ends in .gguf. If it is a GGUF, give it one: {link}"  # such as a blob of Ollama's


def _beside(path: Path) -> str:
    """A hint for a path that does not exist."""
    try:
        near = _nearest(path.name, (entry.name for entry in path.parent.iterdir()))
    except OSError:
        near = ""
    return near or "; check the path. On the hub a model is org/name or org/name:Q4_K_M"


def suggestion(text: str, known: Iterable[str], room_mb: float = math.inf) -> str:
    """What to say after a name that means no model. Of the catalog, it prefers weights of at most ``room_mb``."""
    fitting = [row for row in CATALOG if row.gguf_mb <= room_mb]
    if sizes := sizes_of(text):
        held = [row.name for row in fitting if row.name in sizes]
        which = "" if held == sizes else f". The room has the memory for {' and '.join(held) or 'none of them'}"
        return f": take one of {', '.join(sizes)}, or org/name of the hub{which}"
    if near := _nearest_listed(text, known, fitting):
        return near
    for row in sorted(CATALOG, key=lambda row: row.gguf_mb):
        if near := _nearest_listed(text, (), [row]):
            return f"{near} The room is too small for it, and `meshd run` offers models that fit"
    return f": {_FORMS}. {_FROM_OLLAMA}"


def _nearest_listed(text: str, known: Iterable[str], rows: Collection[CatalogEntry]) -> str:
    """The nearest name, else the sizes of the nearest family."""

    def sizes(family: str) -> str:
        return " or ".join(row.name for row in rows if family_of(row.name) == family)

    names = [*known, *(name for row in rows for name in (row.name, *row.aliases))]
    families = {family_of(row.name) for row in rows}
    return _nearest(text, names) or user_text.did_you_mean(family_of(text), families, show=sizes, likeness=0.7)


def _nearest(text: str, names: Iterable[str]) -> str:
    """Stricter than for settings: two unrelated models often share their size and ending."""
    spelled = {name.lower(): name for name in names}
    return user_text.did_you_mean(text, spelled, show=spelled.__getitem__, likeness=0.7)


def _folder(path: Path) -> Source:
    """A folder's source, named after it. One in the hub cache (``models--ORG--NAME/snapshots/COMMIT``) gets its hub name."""
    if path.name.startswith(_CACHED) and (path / "snapshots").is_dir():
        main = path / "refs/main"
        commits = [entry.name for entry in (path / "snapshots").iterdir() if not is_side_file(entry.name)]
        path = path / "snapshots" / (main.read_text().strip() if main.is_file() else max(commits, default=""))
    repository = path.parent.parent.name
    if path.parent.name == "snapshots" and repository.startswith(_CACHED):
        name = repository.removeprefix(_CACHED).replace("--", "/", 1)
        if is_model_name(name):
            return Source("folder", name, str(path), path.name)
    return Source("folder", _name_from(path.name), str(path))


def _exists(check: Callable[[], bool]) -> bool:
    try:
        return check()
    except OSError:  # such as a name that is too long
        return False


def _name_from(text: str) -> str:
    """A file's or folder's name as a model name."""
    name = re.sub(r"[^A-Za-z0-9._-]+", "-", ascii_name(text))[:120].strip(".-")
    if not is_model_name(name):
        raise UsageError(f"{text[:200]!r} gives no model name; rename it to letters, digits, '.', '_' and '-'")
    return name
