"""Finds a model's vision projector in its repository, next to its file, or in its checkpoint.

A projector does not record which model it belongs to, so an adjacent file must match by both name and embedding size. A
mismatch produces a warning. Only pulls import this module. All calls block, and may raise ModelRefused, UsageError,
LocalError or OSError.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Any, Final

from meshd.errors import ModelRefused
from meshd.models.download.huggingface.hub_choice import is_projector
from meshd.models.download.sidecar_sources import SidecarSource, is_alone, name_similarity, named_after
from meshd.models.formats.checkpoint import read_json
from meshd.models.formats.manifest import SidecarRecord
from meshd.models.formats.sidecars import PROJECTOR, record_of
from meshd.models.gguf.architectures import SECTION
from meshd.models.gguf.image_input import why_no_images
from meshd.models.gguf.reader import Gguf, open_gguf
from meshd.models.names import plain_quantisation
from meshd.models.quantize.projector import convert_projector, has_projector
from meshd.models.sources.gguf_file import copy_checked
from meshd.models.sources.source import FilesBeside

# These are the projector quantisations to choose, best first. High precision comes first, because a vision encoder
# suffers more from quantisation than a language model does.
_PREFERRED_QUANTISATIONS: Final = ("F16", "BF16", "Q8_0", "F32")
# The output size of these vision projector types cannot be checked against the language model's hidden size, because
# their metadata gives CLIP's embedding size instead.
_TYPES_WITHOUT_OUTPUT_SIZE: Final = (
    None,
    "mlp",
    "ldp",
    "ldpv2",
    "resampler",
    "adapter",
)

_Config = Mapping[str, Any]


class ProjectorSource(SidecarSource):
    """Finds a model's vision projector in the model's source, and stores it as a sidecar file."""

    SIDECAR = PROJECTOR
    CURE = "--mmproj FILE gives it"

    def bring(self, model: Path, folder: Path, given: Path | None = None) -> SidecarRecord | None:
        """Write the vision projector of the model stored at ``model`` into ``folder``, and return its record.

        ``given`` is a projector file that the user chose. Returns None if the model has no projector.
        """
        config, target = read_json(model / "config.json"), folder / PROJECTOR.file
        if SECTION not in config:
            if given is not None:
                raise ModelRefused("--mmproj goes with a GGUF model, which llama.cpp computes")
            if "vision_config" in config:
                remedy = "it with --quantize Q8_0" if has_projector(config) else "a GGUF of it that has an mmproj file"
                self._context.warn(f"a checkpoint reads only text; for images, pull {remedy}")
            return None
        if given is not None:
            self._context.watch.add(given)
            if fault := _fault(open_gguf(given), config):
                raise ModelRefused(f"{given.name} cannot be used: {fault}")
        target.unlink(missing_ok=True)  # The file may be a hard link to a stored model's projector.
        if given is not None:
            copy_checked(given, target, self._source.hashes, self._context)
        elif self._source.mixture:
            trusts_zeros = self._source.origin.trusts_zeros
            convert_projector(self._source.checkpoint, target, self._context.report, trusts_zeros=trusts_zeros)
        elif (files := self._source.files_beside(self._context)) and (chosen := self._choose(files, config)):
            files.copy(chosen, target)
        return record_of(target) if target.is_file() else None

    def _choose(self, files: FilesBeside, config: _Config) -> str | None:
        """Return the name of the best projector that fits the model, or warn that none does."""
        projectors = [name for name in files.names() if is_projector(name) and not files.is_placeholder(name)]
        if not projectors:
            return None
        model = files.model_file()

        def order(name: str) -> tuple[int, int, str]:
            kind = plain_quantisation(PurePosixPath(name).name)
            return -name_similarity(name, model), (*_PREFERRED_QUANTISATIONS, kind).index(kind), name

        faults = []
        for name in sorted(named_after(model, projectors, files), key=order):
            try:
                fault = _fault(files.header(name), config)
            except ModelRefused as error:
                fault = error.message
            if not fault:
                return name
            faults.append(f"{name}: {fault}")
        if faults:
            self._context.warn(f"this model will read only text, no images ({faults[0]})")
        elif is_alone(model, files.names()):
            self._context.warn(
                f"{min(projectors)} is named after another model, so it is left out; --mmproj FILE takes it"
            )
        return None


def _fault(projector: Gguf, config: _Config) -> str:
    """Return why this projector does not fit the model with this config; "" if it fits."""
    about, width = projector.metadata, config["hidden_size"]
    kind = about.get("clip.vision.projector_type") or about.get("clip.projector_type")
    if about.get("general.architecture") != "clip" or not about.get("clip.has_vision_encoder"):
        return "it is not a vision projector"
    if any(tensor.name.startswith("v.deepstack.") for tensor in projector.tensors):
        return "it feeds several layers of the model (DeepStack, as in Qwen3-VL), which meshd does not support"
    if kind not in _TYPES_WITHOUT_OUTPUT_SIZE and (own := about.get("clip.vision.projection_dim") or width) != width:
        return f"its rows have {own} values and the model's {width}, so it belongs to another model"
    return why_no_images({key: value for key, (_, value) in config[SECTION]["metadata"].items()}, kind)
