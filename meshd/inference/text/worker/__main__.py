"""The text worker's process: ``python -m meshd.inference.text.worker FD FOLDER [temporary]``."""

from __future__ import annotations

import functools
import sys
from pathlib import Path
from typing import Final

from meshd.errors import CallerError
from meshd.inference.text import messages
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.worker.inputs import EmbedderText
from meshd.inference.text.worker.serve import serve
from meshd.inference.text.worker.tokenizer import IdsOnly, TextModel, open_text
from meshd.models.gguf.embedder import embedder_in

# The worker may allocate this much memory after loading. A limit is needed because a template can build a string of any
# size in one step.
_MEMORY_BYTES: Final = 768 << 20


def main(descriptor: str, folder: str, *options: str) -> int:
    """Serve until the daemon closes the socket."""
    return serve(
        descriptor,
        lambda: functools.partial(_answer, _open(Path(folder))),
        memory_bytes=_MEMORY_BYTES,
        temporary=messages.TEMPORARY in options,
    )


def _open(folder: Path) -> TextModel | IdsOnly:
    spec = embedder_in(folder)
    return open_text(folder) if spec is None else open_text(folder, functools.partial(EmbedderText, spec=spec))


def _answer(model: TextModel | IdsOnly, request: messages.TextRequest) -> messages.TextAnswer:
    match request:
        case messages.Encode(text, special, limit):
            return messages.Encoded(model.encode(text, special=special, limit=limit))
        case messages.Infill(prefix, suffix, limit):
            return messages.Encoded(model.infill(prefix, suffix, limit=limit))
        case messages.Chat(turns, variables, continue_final, limit, verbatim):
            ids = model.chat(turns, variables, continue_final=continue_final, limit=limit, verbatim=verbatim)
            return messages.Encoded(ids)
        case messages.EncodeInputs():
            if model.fault or not isinstance(model, EmbedderText):
                raise CallerError(model.fault, param=request.param)
            return messages.EncodedInputs(model.inputs(request))
        case messages.ReadVocabulary():
            facts = messages.TokenizerFacts(model.eos_ids, TemplateFacts(), model.sampling)
            return messages.VocabularyFacts(model.packed_tokens(), facts, model.fault)
        case messages.Inspect():
            return messages.TokenizerFacts(model.find_turn_end(), model.find_facts(), model.sampling)
    raise TypeError(f"{type(request).__name__} is no request for the tokenizer")


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
