"""Predicts how a chat's next prompt will begin, for cache warming (`chain/prefix_cache/prewarm.py`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, cast

from meshd.api.attachments.notes import Notes
from meshd.api.fields import Fields
from meshd.api.generation.answer import AnswerStream
from meshd.api.parsing.body import EntryModel, chat_prompt, is_continued
from meshd.chain.request import Chain, Finished, GenerationRequest
from meshd.chain.steps import pack_ids
from meshd.chain.transcript import BLOCK_TOKENS
from meshd.inference.breakpoints import marks_up_to
from meshd.inference.schedule import Schedule, same_ids

# The history for a chat's next turn is prefilled in advance only if more than this many of its tokens are not cached.
PREWARM_THRESHOLD_TOKENS: Final = 8


def prepare_next_turn(
    chain: Chain, fields: Fields, owner: EntryModel, answer: AnswerStream, message: Mapping[str, Any]
) -> None:
    """Prefill the conversation so far in the background, so that the chat's next request hits the prefix cache.

    Nothing happens if the response was not cached, or if it continued an assistant message that the client had started.
    """
    asked = answer.request
    if asked.sticky and asked.answers is not None and answer.report.route and not is_continued(fields):
        tokens = [*asked.forced, *(choice.token for choice in answer.choices)]
        chain.prewarm(partial(_history_request, fields, owner, asked, tokens, message=message, report=answer.report))


async def _history_request(
    fields: Fields,
    owner: EntryModel,
    asked: GenerationRequest,
    tokens: Sequence[int],
    *,
    message: Mapping[str, Any],
    report: Finished,
) -> GenerationRequest | None:
    """Return a request that prefills the conversation up to the end of ``message``, on the same nodes.

    ``tokens`` are the ids generated for ``message``. Return None if nearly all of the conversation is already cached.
    """
    results = [{"role": "tool", "tool_call_id": call["id"], "content": "?"} for call in message.get("tool_calls", ())]
    messages = [*cast(list[object], fields.get("messages")), message, *(results or [{"role": "user", "content": "?"}])]
    ids = await chat_prompt(fields.replaced({"messages": messages}), owner, Notes())
    answers = owner.text.template.turns.answers(ids)
    if not answers:
        return None
    end, generated = answers[-1][1], pack_ids([*asked.prompt, *tokens])
    same = same_ids(generated, pack_ids(list(ids)))
    held = Schedule(len(asked.prompt), asked.answers or ()).shared(Schedule(end + 1, answers), same, BLOCK_TOKENS)
    if end - held <= PREWARM_THRESHOLD_TOKENS:
        return None
    route = tuple(hop.node_id for hop in report.route)
    prompt = tuple(ids[: end + 1])
    images = await owner.pictures.of(prompt)
    return GenerationRequest(
        prompt,
        1,
        pinned=route,
        tenant=asked.tenant,
        answers=answers,
        pictures=images,
        marks=marks_up_to(asked.marks, same),
        instructions=min(asked.instructions, same),
    )
