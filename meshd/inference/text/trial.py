"""Tests a model's chat template and tokenizer, so that a pull can warn before it downloads the weights.

The test runs in a real text worker, because a model's files may hang or crash the process that reads them. The call
blocks.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import trio

from meshd.errors import MeshdError
from meshd.inference.text.client import TextEngine
from meshd.inference.text.text import TemplateFacts


def try_chat(folder: Path) -> TemplateFacts:
    """Render one user message with the chat template in ``folder``, and return the template's capabilities.

    If rendering fails, the result's ``fault`` gives the reason.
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
        nursery.cancel_scope.cancel()  # Cancelling stops the worker.
    return facts
