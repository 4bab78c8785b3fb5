"""Tries one question with a model's template and tokenizer, so that a pull can warn before it fetches the weights.

The question goes to a real text worker, because a model's files may hang or crash the process that reads them. Blocking.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import trio

from meshd.errors import MeshdError
from meshd.inference.text.client import TextEngine
from meshd.inference.text.text import TemplateFacts


def try_chat(folder: Path) -> TemplateFacts:
    """Try one question with the chat template in ``folder``, and return the template's capabilities.

    ``fault`` says why a question gives no prompt.
    """
    return trio.run(_try_chat, folder)


async def _try_chat(folder: Path) -> TemplateFacts:
    facts = TemplateFacts()
    async with trio.open_nursery() as nursery:
        try:
            text = await TextEngine.start(nursery, folder, log=lambda _line: None)
            facts = text.template
            await text.chat([{"role": "user", "content": "What is the capital of France?"}])
        except MeshdError as error:
            facts = replace(facts, fault=error.message)
        nursery.cancel_scope.cancel()  # ends the worker
    return facts
