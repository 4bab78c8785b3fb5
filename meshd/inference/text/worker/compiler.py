"""The process that compiles grammars: ``python -m meshd.inference.text.worker.compiler FD``. It needs no model."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from meshd.inference.text import messages
from meshd.inference.text.worker.serve import RequestHandler, serve
from meshd.inference.worker.decoding.masks import byte_table, compile_grammar

# The compiler process may allocate this much memory after start-up.
_MEMORY_BYTES: Final = 256 << 20
# The grammar compiler's stack is limited to half the size of an inference engine's. A grammar that is nested too deeply
# therefore crashes this process before it can reach an engine.
_STACK_BYTES: Final = 4 << 20


def _load() -> RequestHandler:
    threading.stack_size(_STACK_BYTES)
    thread = ThreadPoolExecutor(1)
    thread.submit(byte_table).result()
    return lambda request: thread.submit(_answer, request).result()


def _answer(request: messages.TextRequest) -> messages.TextAnswer:
    if not isinstance(request, messages.CompileGrammar):
        raise TypeError(f"{type(request).__name__} is no grammar")
    return messages.RawBytes(compile_grammar(request.grammar))


if __name__ == "__main__":
    sys.exit(serve(sys.argv[1], _load, memory_bytes=_MEMORY_BYTES, temporary=True))
