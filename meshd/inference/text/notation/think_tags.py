"""Finds the tags around a model's reasoning. This module does no I/O."""

from __future__ import annotations

import re
from typing import Final

from meshd.inference.text.notation.markup import TAG, between, split_end, split_start
from meshd.inference.text.notation.trials import NAMES, TEXT, THOUGHT, Trials
from meshd.inference.text.tool_formats import THINK_TAGS

# An inferred reasoning tag is rejected if it is longer than this.
_MAX_CHARS: Final = 60
# This matches an opening tag whose name suggests reasoning, such as <think>.
_REASONING_TAG: Final = re.compile(r"<[\w|:]{0,16}(?:think|thought|reason)[\w|:]{0,16}>")


def think_tags(trials: Trials, source: str) -> tuple[str, str] | None:
    """Return the tags that the template renders around reasoning, or else the tags that appear in its ``source``."""
    tags = _around(trials.turn(text=TEXT, thought=THOUGHT), trials.answer, TEXT, trials.prompt)
    if tags is None and THOUGHT in (turn := trials.turn({}, thought=THOUGHT)):
        tags = _around(turn, trials.turn({}), NAMES[0], trials.prompt)
    spelled = source + trials.prompt  # Some templates build their tags from parts, so the output is searched too.
    known = (pair for pair in THINK_TAGS if any(tag in spelled for tag in pair))
    told = ((tag, _closing(tag)) for tag in _REASONING_TAG.findall(spelled) if _closing(tag) in spelled)
    return tags or next(known, None) or opened_tags(trials.prompt) or next(told, None)


def opened_tags(prompt: str) -> tuple[str, str] | None:
    """Return the reasoning tags if ``prompt`` ends with an opening tag whose name suggests reasoning."""
    tag = prompt[prompt.rfind("<") :].rstrip()
    return (tag, _closing(tag)) if _REASONING_TAG.fullmatch(tag) and not tag.startswith("<|") else None


def _closing(tag: str) -> str:
    return f"{tag[:1]}/{tag[1:]}"


def _around(turn: str, plain: str, word: str, prompt: str) -> tuple[str, str] | None:
    """Find the reasoning tags by comparing two rendered turns that both contain ``word``.

    ``turn`` has reasoning before that word, and ``plain`` has no reasoning.
    """
    before = turn.partition(THOUGHT)[0].rstrip()
    after = between(turn, THOUGHT, word).strip()
    plain = plain.partition(word)[0]
    last_line = before.rpartition("\n")[2]
    last_tag = last_line[max((tag.start() for tag in TAG.finditer(last_line)), default=0) :]
    if last_tag and after.startswith(_closing(last_tag)):
        tags = (last_tag, _closing(last_tag))
    else:
        opening = split_start(prompt, before)[1].strip()
        begin = split_start(before, prompt)[1].strip() or split_start(before, plain)[1].strip()
        # This template gives every turn a reasoning block, even if it is empty.
        if not begin and split_start(plain, before)[1].strip():
            begin = last_tag
        # Find the closing tag by removing the trailing markup that also starts a turn without reasoning.
        end = split_end(after, split_start(plain, prompt)[1])[0].strip()
        first_tag = TAG.match(after)
        tags = (begin or opening, end or (first_tag[0] if first_tag else after))
    return tags if all(0 < len(tag) <= _MAX_CHARS for tag in tags) else None
