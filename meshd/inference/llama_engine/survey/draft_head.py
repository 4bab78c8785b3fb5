"""Tests whether llama.cpp can run a draft head: ``python -m meshd.inference.llama_engine.survey.draft_head``.

The program reads the head's metadata and tensor shapes from stdin, and lets llama.cpp build its graph without weights.
If llama.cpp has no graph for such a head, or the tensors do not fit it, the program exits with an error or crashes.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from meshd.errors import MeshdError
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import require_feature
from meshd.inference.llama_engine.head_context import HeadContext
from meshd.inference.llama_engine.library import Model
from meshd.inference.llama_engine.weights.slices import GgufSlice, without_tokenizer
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part


def main() -> int:
    """Build the graph of the head on stdin, and return the exit status."""
    metadata, tensors = json.load(sys.stdin.buffer)
    keys = {key: (kind, value) for key, (kind, value) in metadata.items()}
    parts = [Part(name, TYPES[kind], tuple(shape), None) for name, (kind, shape) in tensors.items()]
    piece = GgufSlice(Path(), keys | without_tokenizer(keys["general.architecture"][1], parts), parts)
    try:
        require_feature(Feature.SURVEY)
        HeadContext(Model(piece, draft_head=True)).close()
    except (MeshdError, MemoryError) as error:
        sys.stderr.write(f"{error.message if isinstance(error, MeshdError) else error}\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
