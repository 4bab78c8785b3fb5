"""The process that runs a model's projector: ``python -m meshd.chain.vision.encoder FD FOLDER THREADS``.

Encoding an image takes seconds or minutes, so it runs outside the engine's worker and at a lower priority.
"""

from __future__ import annotations

import functools
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

from meshd.inference.text import messages
from meshd.inference.text.worker.serve import RequestHandler, serve

if TYPE_CHECKING:
    from meshd.inference.llama_engine.projector import Projector

_MEMORY_BYTES: Final = 2 << 30  # The encoder process may use this much memory in addition to the projector's weights.


def _load(folder: str, threads: str) -> RequestHandler:
    from meshd.inference.llama_engine.projector import Projector  # noqa: PLC0415  # this needs an optional dependency

    return functools.partial(_answer, Projector(Path(folder), int(threads)))


def _answer(projector: Projector, request: messages.TextRequest) -> messages.TextAnswer:
    if not isinstance(request, messages.ProjectPicture):
        raise TypeError(f"{type(request).__name__} is no request for the projector")
    return projector.project(request.pixels, rows=request.rows)


if __name__ == "__main__":
    sys.exit(serve(sys.argv[1], functools.partial(_load, *sys.argv[2:]), memory_bytes=_MEMORY_BYTES, temporary=True))
