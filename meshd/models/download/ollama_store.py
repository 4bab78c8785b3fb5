"""Reads the manifests and Modelfile settings in Ollama's model store.

A manifest is stored at ``manifests-v2/HOST/OWNER/MODEL/TAG``, or under ``manifests`` in older versions. It lists
layers, which are files in ``blobs``. It may also be a list of manifests, one per Ollama runner. All calls block, and
may raise ModelRefused.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from meshd import user_text
from meshd.errors import ModelRefused
from meshd.models.download.source_hashes import verify_source_hashes
from meshd.models.formats.checkpoint import JSON_CAP_BYTES, read_capped
from meshd.models.modelfile import OWN_TEMPLATE, Modelfile
from meshd.models.presets import Preset
from meshd.models.side_files import is_side_file

# These are the Ollama backends (runners) whose models meshd can import, best first. MLX is omitted because it does not
# use GGUF.
_RUNNERS: Final = ("llamacpp", "llama.cpp", "llama-cpp", "llama_cpp", "ggml", "")
_IMPORTED_LAYER_TYPES: Final = ("model", "projector", "system", "params", "messages", "license")
_IGNORED_LAYER_DESCRIPTIONS: Final = {
    "adapter": "its ADAPTER (so it answers as its base model does; merge the LoRA into the weights to keep it)",
    "template": OWN_TEMPLATE,
    "prompt": OWN_TEMPLATE,
    "draft": "its DRAFT model",
}


class _Layer(Struct, frozen=True, rename="camel"):
    digest: str = ""
    media_type: str = ""
    size: int | None = None

    @property
    def kind(self) -> str:
        return self.media_type.removeprefix("application/vnd.ollama.image.")


class _Manifest(Struct, frozen=True):
    """An Ollama model manifest, or a list of manifests.

    Each entry in ``manifests`` has either its layers or the ``digest`` of a blob that lists them.
    """

    layers: list[_Layer] | None = None
    manifests: list[_Manifest] | None = None
    config: _Layer | None = None
    runner: str = ""
    digest: str = ""


class _Config(Struct, frozen=True):
    renderer: str = ""


@dataclass(frozen=True, slots=True)
class OllamaModel:
    """A manifest in the store at ``root``, read from ``file``."""

    root: Path
    file: Path
    manifest: _Manifest

    def blobs(self, kind: str) -> list[Path]:
        """Return the blob files of one layer type. Raises ModelRefused if one is missing or truncated."""
        return [_blob(self.root, layer) for layer in self.manifest.layers or () if layer.kind == kind]

    def preset(self) -> tuple[Preset, list[str]]:
        """Return the Modelfile's settings as a preset, and a list of the settings that meshd ignores.

        Raises ModelRefused, OSError.
        """
        verify_source_hashes([self.file], {})
        kinds = [layer.kind for layer in self.manifest.layers or ()]
        left_out = [
            _IGNORED_LAYER_DESCRIPTIONS.get(kind, f"its layer {kind[:80]!r}")
            for kind in kinds
            if kind not in _IMPORTED_LAYER_TYPES
        ]
        left_out += [f"a second {kind} file" for kind in ("model", "projector") if kinds.count(kind) > 1]
        if renderer := self._renderer():
            left_out.append(f"its RENDERER {renderer[:80]!r} (the chat template in the GGUF is used)")
        try:
            system = user_text.decode(self._content("system")).replace("\r\n", "\n")
            turns = msgspec.json.decode(self._content("messages") or b"[]", type=list[dict[str, Any]])
            given = msgspec.json.decode(self._content("params") or b"{}", type=dict[str, Any])
            modelfile = Modelfile(system, turns, given)
            preset = modelfile.preset()
        except (ValueError, user_text.Unreadable) as error:
            raise ModelRefused(f"its Modelfile cannot be used: {error}") from None
        return preset, list(dict.fromkeys([*left_out, *modelfile.left_out()]))

    def _content(self, kind: str) -> bytes:
        """Return the content of the last blob of the given type in the Ollama manifest, or b"" if there is none."""
        files = self.blobs(kind)[-1:]
        verify_source_hashes(files, {})
        return read_capped(files[0], JSON_CAP_BYTES) if files else b""

    def _renderer(self) -> str:
        """Return the name of the template built into Ollama that the model uses, or ""."""
        with suppress(ModelRefused, OSError, ValueError):
            config = read_capped(_blob(self.root, self.manifest.config or _Layer()), JSON_CAP_BYTES)
            return msgspec.json.decode(config, type=_Config).renderer
        return ""


def ollama_models(root: Path) -> dict[str, OllamaModel]:
    """Return Ollama's GGUF models, keyed by the names that ``ollama list`` shows, without the host."""
    files: dict[str, Path] = {}
    for layout in ("manifests-v2", "manifests"):
        with suppress(OSError):
            for file in sorted((root / layout).glob("*/*/*/*")):
                owner, model, tag = file.parts[-3:]
                name = f"{owner}/{model}:{tag}".removeprefix("library/").removesuffix(":latest")
                if not is_side_file(f"{owner}/{model}/{tag}"):
                    files.setdefault(name, file)
    found = {name: _with_gguf(root, file) for name, file in files.items()}
    return {name: model for name, model in found.items() if model is not None}


def _with_gguf(root: Path, file: Path) -> OllamaModel | None:
    """Return the best model in a manifest whose GGUF is on disk. Ollama downloads only one entry of a manifest list."""
    try:
        top = _read(file)
    except (ModelRefused, OSError, ValueError, RecursionError):
        return None
    usable = [each for each in top.manifests or [top] if each.runner.lower() in _RUNNERS]
    for entry in sorted(usable, key=lambda each: _RUNNERS.index(each.runner.lower())):
        with suppress(ModelRefused, OSError, ValueError, RecursionError):
            model = OllamaModel(root, file, entry)
            if not entry.layers:
                blob = _blob(root, _Layer(entry.digest))
                model = OllamaModel(root, blob, _read(blob))
            if model.blobs("model"):
                return model
    return None


def _read(file: Path) -> _Manifest:
    return msgspec.json.decode(read_capped(file, JSON_CAP_BYTES), type=_Manifest)


def _blob(root: Path, layer: _Layer) -> Path:
    path = root / "blobs" / layer.digest.replace(":", "-")
    if not re.fullmatch(r"sha256[:-][0-9a-f]{64}", layer.digest) or not os.access(path, os.R_OK):
        raise ModelRefused(f"the file of its {layer.kind[:80]} layer is missing")
    if layer.size not in (None, path.stat().st_size):
        raise ModelRefused(f"{path} is damaged: its manifest states another size")
    return path
