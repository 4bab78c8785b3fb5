"""`meshd selftest`, which runs `meshd.node.selftest` and prints a report that is safe to share publicly."""

from __future__ import annotations

import contextlib
import getpass
import json
import logging
import platform
import re
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from meshd import __version__
from meshd.cli.pulling import pull
from meshd.cli.shared import background
from meshd.cli.shared.common import Json, ModelsDir, StateDir, model_name, state_dir
from meshd.config import Config
from meshd.errors import LocalError, MeshdError, UsageError
from meshd.inference.engines import ENGINES, engine_of
from meshd.inference.llama_engine import location
from meshd.models.catalog import row_of
from meshd.models.dtypes import DTYPES
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.system import device
from meshd.vocabulary import MB

# This is the time limit for the whole self-test.
LIMIT_S: Final = 105.0
_RANDOM_MODEL_NAME: Final = "random-llama"
# This matches the folder part of a file path, which is removed from the report for privacy.
_PATH_PREFIX: Final = re.compile(r"(?<![\w/:.])(?:[A-Za-z]:|~)?[/\\](?:[^/\\\n:,;]+[/\\])+")

Report = dict[str, Any]


def selftest(
    model: Annotated[
        str | None,
        typer.Argument(help="The downloaded model to test with. Default: the smallest, or one with random weights."),
    ] = None,
    state: StateDir = None,
    models_dir: ModelsDir = None,
    as_json: Json = False,
) -> None:
    """Test this device: the engine, each GPU, determinism and speed. It takes less than two minutes.

    The report holds no names, addresses or keys, and is sent nowhere. Exit with 1 if something fails."""
    deadline = time.monotonic() + LIMIT_S
    # Logged warnings are hidden, because the report includes them.
    logging.getLogger("meshd").addHandler(logging.NullHandler())
    folder = state_dir(state)
    # --insecure-lan is safe here, because this only reads the settings and opens no port.
    settings = background.settings(folder, ["--insecure-lan"])
    store = background.store(folder, models_dir)
    stored = _named(store, model) if model else _smallest(store)
    report = _about_this_device()
    if background.find(folder):
        report["note"] = "a node runs here, and may lower the speeds measured; `meshd stop` stops it"
    try:
        with _or_random(stored) as tried:
            report |= _results(settings, tried, deadline - time.monotonic())
    except (MeshdError, OSError) as error:
        report["failure"] = str(error)
    report["ok"] = not report["failure"] and not any(each["failure"] for each in report["devices"])
    _remove_names(report, settings, stored)
    typer.echo(json.dumps(report, ensure_ascii=False, indent=2) if as_json else "\n".join(_lines(report)))
    if not report["ok"]:
        raise typer.Exit(1)


# --- the model --------------------------------------------------------------------------------------------------------


def _named(store: ModelStore, given: str) -> StoredModel:
    model = store.get(store.name_of(model_name(given)))
    if model.embedder:
        raise UsageError(f"{model.name} is an embedding model: name a chat model, or leave the name out")
    if not model.qspec.is_file():
        raise LocalError(
            f"{model.name} has no recorded results to compare with: `meshd qspec {model.name}` records them"
        )
    return model


def _smallest(store: ModelStore) -> StoredModel | None:
    """Return the smallest stored model that this device can test, or None. GGUF is preferred as the most common format."""
    from meshd.node.selftest import layers_to_try

    usable = []
    for model in store.models():
        if engine_of(model.spec.dtype).installed and model.qspec.is_file() and not model.embedder:
            with contextlib.suppress(MeshdError):
                layers_to_try(model)
                usable.append(model)
    return min(usable, key=lambda each: (not each.quantisation, each.spec.weight_bytes(each.spec.whole)), default=None)


@contextlib.contextmanager
def _or_random(stored: StoredModel | None) -> Iterator[StoredModel]:
    if stored is not None:
        yield stored
        return
    if not ENGINES["llama"].installed:
        raise LocalError("llama.cpp is not installed, and no model is stored for another engine: run `meshd install`")
    from meshd.models.gguf.random_model import write_random_model

    typer.echo("no model is stored, so the test uses one with random weights", err=True)
    with tempfile.TemporaryDirectory(prefix="meshd-selftest-", ignore_cleanup_errors=True) as place:
        file = Path(place, f"{_RANDOM_MODEL_NAME}.gguf")
        write_random_model(file)
        yield pull.fetch(str(file), ModelStore(Path(place, "models")))


def _public_name(model: StoredModel) -> str:
    """Return the model's name for a public report. Names that are not in the catalog may be private, and are hidden."""
    row = row_of(model.name)
    if row is not None:
        return row.name
    return _RANDOM_MODEL_NAME if model.name == _RANDOM_MODEL_NAME else "the model"


# --- the report -------------------------------------------------------------------------------------------------------


def _about_this_device() -> Report:
    system = f"macOS {platform.mac_ver()[0]}" if platform.system() == "Darwin" else platform.system()
    details = " ".join(platform.libc_ver()) if system == "Linux" else platform.win32_ver()[1]
    return {
        "meshd": __version__,
        "python": platform.python_version(),
        "system": f"{system} {details}".strip(),
        "architecture": platform.machine(),
        "processor": device.cpu_name(),
        "cores": device.cores(),
        "memory_mb": device.memory().total // MB,
        "note": "",
        "engine": None,
        "model": None,
        "devices": [],
        "choice": "",
        "failure": "",
    }


def _results(settings: Config, model: StoredModel, limit_s: float) -> Report:
    import trio

    from meshd.node.selftest import SelfTest

    kind = engine_of(model.spec.dtype)
    if not kind.installed:
        raise LocalError(kind.missing(model.spec.dtype))
    test = SelfTest(settings, model, limit_s, lambda name: typer.echo(f"testing {name}", err=True))
    trio.run(test.run)
    return {
        "engine": _llama_origin() if DTYPES[model.spec.dtype].engine == "llama" else "torch",
        "model": {
            "name": _public_name(model),
            "format": model.quantisation or model.spec.dtype,
            "num_layers": model.spec.num_layers,
            "layers": test.layers.json(),
            "weights_mb": model.spec.weight_bytes(test.layers) // MB,
        },
        "devices": [asdict(each) for each in test.devices],
        "choice": test.choice,
        "failure": test.no_gpus,
    }


def _llama_origin() -> str:
    from meshd.install import archives, chosen_llama, llama

    folder = location.library_folder()
    if folder == location.chosen_folder() and (chosen := chosen_llama.current()):
        return f"llama.cpp {chosen.name}, chosen with --llama"
    archive = llama.unpacked() if folder == location.unpacked_folder() else None
    official = {each.name for choices in archives.ARCHIVES.values() for each in choices}
    if archive is not None and archive.name in official:
        return f"llama.cpp from {archive.name}"
    how = "compiled here" if folder == location.compiled_folder() else "a custom build"
    return f"llama.cpp {location.RELEASE}, {how}"


def _remove_names(report: Report, settings: Config, model: StoredModel | None) -> None:
    """Remove paths, and the names of the model, the device and its user, from the report's messages."""
    names = {settings.name: "this device", platform.node(): "this device"}
    with contextlib.suppress(OSError, KeyError):  # In a container, the user may have no name.
        names[getpass.getuser()] = "the user"
    if model is not None:
        names = {model.name: _public_name(model), **names}

    def cleaned(text: str) -> str:
        text = _PATH_PREFIX.sub("", text.replace(str(Path.home()), "~"))
        for name, instead in names.items():
            text = re.sub(rf"(?<![\w-]){re.escape(name)}(?![\w-])", instead, text) if name else text
        return text

    for key in ("choice", "failure"):
        report[key] = cleaned(report[key])
    for each in report["devices"]:
        each["failure"] = cleaned(each["failure"])
        each["warnings"] = [cleaned(warning) for warning in each["warnings"]]


def _lines(report: Report) -> Iterator[str]:
    yield from _rows(
        [
            ("meshd", f"{report['meshd']}, Python {report['python']}"),
            ("system", f"{report['system']}, {report['architecture']}"),
            ("processor", f"{report['processor']}, {report['cores']} cores, {report['memory_mb']} MB"),
            ("engine", report["engine"]),
            ("model", _model_text(report["model"])),
            ("note", report["note"]),
        ]
    )
    for each in report["devices"]:
        yield ""
        yield from _rows(_device_rows(each))
    yield ""
    verdict = "all checks passed" if report["ok"] else "something failed"
    yield from _rows([("FAILED", report["failure"]), ("on a node", report["choice"]), ("result", verdict)])


def _rows(rows: Sequence[tuple[str, str | None]]) -> Iterator[str]:
    return (f"{label:<10} {text}" for label, text in rows if text)


def _model_text(model: Report | None) -> str:
    if model is None:
        return ""
    start, end = model["layers"]
    part = f"layers {start}..{end} of {model['num_layers']}"
    return f"{model['name']}, {model['format']}, {part}, {model['weights_mb']} MB"


def _device_rows(found: Report) -> list[tuple[str, str | None]]:
    about = (found["model"], found["kind"], f"{found['free_mb']} MB free")
    rows: list[tuple[str, str | None]] = [(found["name"], ", ".join(filter(None, about)))]
    if found["speedup"] is not None:
        rows.append(("  trial", f"correct, at {found['speedup']:g} times the CPU's speed"))
    if found["mb_per_s"] is not None:
        rows.append(("  memory", f"reads {found['mb_per_s']} MB of weights a second"))
    if found["proven"]:
        rows.append(("  library", f"{found['version']}, {found['build']}, arithmetic {found['arith']}"))
        rows.append(("  kernels", found["kernels"]))
        rows.append(("  proof", "passed: the layers reproduce the model's reference outputs"))
    if found["exact"] is not None:
        same = "yes: bit-identical results" if found["exact"] else "no: slightly different results"
        rows.append(("  exact", f"{same} when a request is batched or recomputed"))
    if found["tokens_per_s"] is not None:
        speeds = f"prompt {found['prompt_tokens_per_s']:g} tokens/s, generation {found['tokens_per_s']:g} tokens/s"
        rows.append(("  speed", f"{speeds}, in the tested layers"))
    if beside := found["beside_memory"]:
        prompt = f"prompt {beside['prompt_tokens_per_s']:g} tokens/s for {beside['prompt_tokens']} tokens"
        rows.append(("  with RAM", f"{prompt}, generation {beside['tokens_per_s']:g} tokens/s"))
        rows += [("", f"{each['device']}: {each['weights_mb']} MB, {each['holds']}") for each in beside["placement"]]
    rows += [("  warning", warning) for warning in found["warnings"]]
    return [*rows, ("  FAILED", found["failure"])]
