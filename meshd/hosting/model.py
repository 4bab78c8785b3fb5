"""Resolves ``--model`` and ``--dtype`` to a model spec and a local folder.

Downloads run in a child process (`meshd pull`), because the Hugging Face Hub and GGUF libraries are far larger than the
daemon.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Final

from meshd.config import Config
from meshd.config_parsers import model_name
from meshd.errors import CallerError, LocalError, ModelNotFound, ModelRefused, UsageError
from meshd.eventlog import EventLog
from meshd.inference.engines import runtime_mb_of
from meshd.memory_ledger import MemoryNeed
from meshd.models.catalog import CatalogEntry, name_to_pull
from meshd.models.dtypes import SAFETENSORS
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.planning.footprint import Footprint
from meshd.system.job_lines import JobLine
from meshd.system.jobs import run_job
from meshd.system.python import module_command
from meshd.vocabulary import MB, LayerRange

_PERMANENT_ERROR_CODES: Final = (ModelNotFound.code, ModelRefused.code, UsageError.code)
_PULL_BYTES: Final = 96 * MB  # `meshd pull` takes about this much memory for a GGUF.


def checked_name(typed: str, param: str = "model") -> str:
    """Validate a model name that a user typed, and return it in the form that ``--model`` takes. Raises CallerError."""
    try:
        return model_name(typed)
    except (ValueError, UsageError) as error:
        raise CallerError(str(error).removeprefix("--model "), param=param) from None


def named(config: Config, store: ModelStore) -> LocalModel | None:
    """Return the ``--model`` model in the requested dtype, or None if it is unset or not in the store."""
    if config.model is None:
        return None
    if is_hash_model(config.model):
        synthetic_model = parse_hash_model(config.model)
        return LocalModel(synthetic_model.spec, rehearsal=synthetic_model)
    return _stored(store.find(store.name_of(config.model)), config, store)


def by_digest(digest: str, store: ModelStore) -> LocalModel | None:
    """Return the stored model with this digest, or None."""
    found = store.by_digest(digest)
    return LocalModel.stored(found) if found is not None else None


def stored_sibling(sibling: CatalogEntry, store: ModelStore) -> StoredModel | None:
    """Return any stored GGUF model that matches the catalogue entry, or None."""
    found = (store.find(name) for name in store.names() if sibling.is_in(name))
    return next((each for each in found if each is not None and each.quantisation), None)


def footprint_of(local: LocalModel) -> Footprint:
    """Return the memory footprint of the model's weights and processes. The synthetic test model has no processes."""
    if local.folder is None:
        return Footprint(local.spec)
    return Footprint(local.spec, local.stride, runtime_mb_of(local.spec) * MB)


def _stored(model: StoredModel | None, config: Config, store: ModelStore) -> LocalModel | None:
    if model is None:
        return None
    if config.dtype not in ("auto", model.spec.dtype) and "@" not in model.name:
        # A different dtype yields different tokens, so it counts as a different model.
        variant = store.find(f"{model.name}@{config.dtype}")
        if variant is None:
            raise ModelNotFound(f"--dtype {config.dtype} is not possible for {model.name}")
        model = variant
    return LocalModel.stored(model)


async def fetch(
    name: str,
    config: Config,
    on_line: Callable[[JobLine], None],
    layers: LayerRange | None = None,
    *,
    if_newer: bool = False,
    for_answer: bool = False,
) -> None:
    """Download a model by running `meshd pull` in a child process.

    ``layers`` limits the download. With ``if_newer``, a stored model is replaced only if its source has a newer
    version. ``for_answer`` means that this node will serve the model next, so if the model's first test run would take
    long, the child leaves it to this node. Raises ModelRefused if a retry cannot help (no source has the model, or it
    cannot be served). Any other failure raises LocalError with the child's last line of output.
    """
    asked = name if "@" in name or config.dtype not in SAFETENSORS else f"{name}@{config.dtype}"
    command = module_command("meshd", "pull", name_to_pull(asked), "--json")
    command += ["--state-dir", str(config.state), "--models-dir", str(config.store)]
    if layers is not None:
        command += ["--layers", str(layers)]
    if if_newer:
        command.append("--if-newer")
    if for_answer:
        command.append("--for-answer")
    try:
        done = await run_job(command, on_line=on_line, need=MemoryNeed("the pull", _PULL_BYTES))
    except OSError as error:  # The system has run out of memory or file descriptors.
        raise LocalError(f"meshd pull {name} cannot be started: {error.strerror or error}") from None
    if done.status == 0:
        return
    cause = done.last_words.removeprefix("meshd: ") or f"meshd pull {name} failed ({done.status})"
    raise ModelRefused(cause) if _code_of(done.output) in _PERMANENT_ERROR_CODES else LocalError(cause)


class SourcePull:
    """Runs `meshd pull` for one model and logs its output.

    ``progress`` holds the current phase and its completed fraction. ``size_bytes`` is the total size of that phase.
    """

    def __init__(self, config: Config, log: EventLog) -> None:
        self._config = config
        self._log = log
        self.progress: tuple[str, float] | None = None
        self.size_bytes = 0
        self._listeners: list[Callable[[float], None]] = []

    @contextlib.contextmanager
    def reporting(self, listener: Callable[[float], None]) -> Iterator[None]:
        """Call ``listener`` with the completed fraction of any download that runs within this block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    async def run(self, name: str, layers: LayerRange | None = None) -> None:
        """Pull a model or some of its layers with `fetch`, and keep ``progress`` up to date."""
        self.progress = "download", 0.0
        try:
            await fetch(name, self._config, self._on_line, layers, for_answer=True)
        finally:
            self.progress = None

    def _on_line(self, line: JobLine) -> None:
        if line.stage:
            self.progress = line.stage, line.percent / 100
            self.size_bytes = line.size_mb * MB
        for listener in self._listeners if line.stage == "download" else ():
            listener(line.percent / 100)
        self._log.emit("pull", text=line.text)


def _code_of(document: bytes) -> str:
    """Return the error code in the output of `meshd pull --json`, or "" if there is none."""
    try:
        return str(json.loads(document)["error"]["code"])
    except (ValueError, KeyError, TypeError):
        return ""
