"""Inspects a GGUF model in llama.cpp using only its header, before any weights are fetched.

llama.cpp aborts on some models and shard boundaries, so the survey (`inference/llama_engine/survey`) runs in a
subprocess. That process prints each result as soon as it has one, and the last result is used. Raises ModelRefused
naming the architecture.
"""

from __future__ import annotations

import functools
import importlib.util
import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import ModelRefused
from meshd.models.gguf.architectures import Survey
from meshd.models.gguf.division import INDEXER_TYPES, OWN_CACHES
from meshd.models.gguf.keep import needs_survey
from meshd.models.gguf.reader import Gguf, GgufTensor
from meshd.system.python import module_command

# The inspection subprocess times out after this long. Most models take seconds, but Kimi K3's 93 layers take 80 s on a
# fast core.
_LIMIT_S: Final = 3600.0
# llama.cpp prints this when it aborts itself. A subprocess that was killed says nothing about the model.
_FAILED_ASSERTION: Final = "GGML_ASSERT"


def survey_gguf(model: Gguf, folder: Path) -> Survey | None:
    """Inspect ``model``, whose config is in ``folder``, in llama.cpp. Returns None if that is not needed."""
    if not needs_survey(model):
        return None
    return replace(_best_survey(model, folder), needs_llama=_needed_library(model.metadata["general.architecture"]))


def _best_survey(model: Gguf, folder: Path) -> Survey:
    """Inspect a model with more and more sharding rules, until it can be sharded or none are left."""
    survey = _plain_survey(model, folder)
    if survey is None:
        return _run_inspection(model, folder, "--divide", "--own-caches")
    if not survey.stride:
        survey = _run_inspection(model, folder, "--divide")
    # This attempt comes last, because earlier releases cannot run its result.
    if not survey.stride and f"{model.metadata['general.architecture']}.{INDEXER_TYPES}" in model.metadata:
        survey = _run_inspection(model, folder, "--divide", "--needs-indexer")
    return survey


def _needed_library(architecture: str) -> str:
    command = module_command("meshd.inference.llama_engine.architecture_probe", architecture, "--needed")
    try:
        child = subprocess.run(command, capture_output=True, timeout=_LIMIT_S, check=True)  # noqa: S603 - runs a meshd module, without a shell
    except subprocess.SubprocessError:
        # If the pinned library does not load, nothing shows that it knows the architecture.
        return "RELEASE"
    return child.stdout.decode()


def _plain_survey(model: Gguf, folder: Path) -> Survey | None:
    """Inspect a model with one cache for all sessions. Returns None if llama.cpp aborts on such a cache."""
    if model.metadata["general.architecture"] in OWN_CACHES:
        return None
    try:
        return _run_inspection(model, folder)
    except ModelRefused as error:
        if _FAILED_ASSERTION in error.message:
            return None
        raise


@functools.lru_cache(maxsize=1)
def survey_draft_head(header: bytes) -> None:
    """Raise ModelRefused unless llama.cpp can run the draft head with this `encoded_header`."""
    refusal = "it cannot be run"
    child = _run_child(module_command("meshd.inference.llama_engine.survey.draft_head"), header, refusal)
    output = child.stderr.decode(errors="replace").strip().splitlines()
    if child.returncode == 1 and output:
        raise ModelRefused(f"{refusal}: {output[-1]}")
    if child.returncode:
        cause = output[0].rpartition("/")[2] if output else f"exit {child.returncode}"
        raise ModelRefused(f"{refusal}: this device's llama.cpp has no graph for such a head ({cause})")


def _run_child(command: Sequence[str], header: bytes, refusal: str) -> subprocess.CompletedProcess[bytes]:
    """Run a survey program on a header. An error message begins with ``refusal``."""
    if importlib.util.find_spec("llama_cpp") is None:
        raise ModelRefused(f"{refusal} without llama.cpp: `meshd install` installs it")
    quiet = os.environ | {"GGML_NO_BACKTRACE": "1"}  # Otherwise llama.cpp starts a debugger when it aborts.
    try:
        return subprocess.run(  # noqa: S603 - runs a meshd module, without a shell
            command, input=header, env=quiet, capture_output=True, timeout=_LIMIT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise ModelRefused(f"{refusal}: llama.cpp has not built it within {_LIMIT_S:.0f} s") from None


def _run_inspection(model: Gguf, folder: Path, *flags: str) -> Survey:
    command = module_command("meshd.inference.llama_engine.survey", folder, *flags)
    refusal = f"GGUF architecture {model.metadata['general.architecture']!r} cannot be run"
    child = _run_child(command, header_of(model), refusal)
    if reports := [line for line in child.stdout.splitlines() if line.startswith(b"{")]:
        return msgspec.json.decode(reports[-1], type=Survey)
    output = child.stderr.decode(errors="replace").strip().splitlines() or [f"exit {child.returncode}"]
    if "unknown model architecture" in output[-1]:
        raise ModelRefused(
            f"{refusal}: this device's llama.cpp does not know it, so it is probably newer. "
            "Run `meshd install gguf --llama RELEASE` with a release that does (docs/llama-versions.md)"
        )
    if child.returncode == 1:
        raise ModelRefused(f"{refusal}: {output[-1]}")
    raise ModelRefused(f"{refusal}: llama.cpp cannot do with it what meshd needs ({output[0].rpartition('/')[2]})")


def header_of(model: Gguf) -> bytes:
    """Encode the metadata, without the vocabulary, and each tensor's type and shape as JSON."""
    keys = (key for key in model.metadata if not key.startswith(("tokenizer.", "split.", "general.alignment")))
    metadata = {key: (model.types[key], model.metadata[key]) for key in keys}
    return encoded_header(metadata, {tensor.name: tensor for tensor in model.tensors})


def encoded_header(metadata: Mapping[str, tuple[str, Any]], tensors: Mapping[str, GgufTensor]) -> bytes:
    """Encode typed metadata, and the type and shape of each named tensor, as the input of a survey program."""
    return json.dumps([metadata, {name: (tensor.kind, tensor.shape) for name, tensor in tensors.items()}]).encode()
