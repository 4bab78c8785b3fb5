"""The advice that ``meshd pull`` prints before it transfers a model whose engine is not installed.

The pull goes on, because the engine may come later, or the model may be meant for other devices.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path

from meshd.errors import MeshdError
from meshd.inference.engines import ENGINES
from meshd.models.catalog import row_of, title_of
from meshd.models.download.huggingface.hub_search import search_hub
from meshd.models.formats.checkpoint import read_json
from meshd.models.quantize.conversion import ARCHITECTURES
from meshd.models.sources.source import Source


def engine_advice(source: Source, folder: Path) -> str:
    """Return advice for a model whose engine is not installed here, or "". ``folder`` holds its configuration files."""
    has_llama = ENGINES["llama"].installed
    if source.mixture:
        return "" if has_llama else f"{source.name} needs llama.cpp, which is not installed here (`meshd install gguf`)"
    if source.is_gguf:
        widened = f"without llama.cpp, {source.name} is converted to larger 16-bit weights for torch"
        return (
            ""
            if has_llama
            else f"{widened}. To keep the model as small as its file, run `meshd install gguf` and pull again"
        )
    if ENGINES["torch"].installed:
        return ""
    first = "" if has_llama else "`meshd install gguf`, then "
    return (
        f"{source.name} needs torch, which is not installed here (`meshd install torch`). The pull continues, for later"
        " or for other devices; Ctrl-C cancels it. A GGUF takes a third of the memory and needs no torch:"
        f" {first}`{_command_for_gguf(source, folder)}`"
    )


def _command_for_gguf(source: Source, folder: Path) -> str:
    """Return the command that pulls a checkpoint's model as a GGUF, or else one that searches for it."""
    title = title_of(source.name if source.local else source.place)
    row = None if source.local else row_of(source.place)
    if row is not None and row.title == title:
        return f"meshd pull {row.gguf_names(row.quantisation)[0]}"
    if str(read_json(folder / "config.json").get("model_type")) in ARCHITECTURES:
        place = f"{source.place}@{source.origin.revision}" if source.origin.revision else source.place
        return f"meshd pull {shlex.quote(place)} --quantize Q4_K_M"
    with suppress(MeshdError):  # A mirror of the Hugging Face Hub may not support search.
        for model in () if source.local else search_hub([title]):
            if title_of(model.id) == title:
                return f"meshd pull {model.id}"
    return f"meshd search {title}"
