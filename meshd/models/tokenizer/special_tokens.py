"""The stop tokens and fill-in-the-middle markers that are recognised by their text.

Publishers test their GGUF files with llama.cpp, which corrects the types of these tokens when it loads a vocabulary
(``src/llama-vocab.cpp``). meshd makes the same corrections at load time, and never in the stored files, whose hashes
determine the model's digest.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple


class InfillLayout(NamedTuple):
    """The marker tokens of a fill-in-the-middle prompt: one each for the prefix and suffix, and optionally the middle."""

    markers: tuple[str, ...]
    suffix_first: bool = False


# These are the fill-in-the-middle markers of the models whose prompts put the prefix before the suffix.
_PREFIX_FIRST: Final = (
    ("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"),  # Qwen, CodeGemma and Granite 4 use these.
    ("<fim_prefix>", "<fim_suffix>", "<fim_middle>"),  # StarCoder and Granite use these.
    ("<fim-prefix>", "<fim-suffix>", "<fim-middle>"),  # SantaCoder uses these.
    ("<｜fim▁begin｜>", "<｜fim▁hole｜>", "<｜fim▁end｜>"),  # noqa: RUF001  # DeepSeek uses full-width bars.
    ("▁<PRE>", "▁<SUF>", "▁<MID>"),  # Code Llama uses these.
    ("<PRE>", "<SUF>", "<MID>"),
    ("<|code_prefix|>", "<|code_suffix|>", "<|code_middle|>"),  # GLM 4.5 uses these.
    ("<|prefix|>", "<|suffix|>", "<|middle|>"),  # Falcon-H1 uses these.
    ("<|plamo:fim_prefix|>", "<|plamo:fim_suffix|>", "<|plamo:fim_middle|>"),
)
INFILL_LAYOUTS: Final = (
    *map(InfillLayout, _PREFIX_FIRST),
    InfillLayout(("[SUFFIX]", "[PREFIX]"), suffix_first=True),  # Codestral uses these.
    InfillLayout(("<[fim-suffix]>", "<[fim-prefix]>", "<[fim-middle]>"), suffix_first=True),  # Seed-Coder uses these.
)

# Code models use these tokens for padding, or to mark the start of another file or repository in a prompt.
_NEXT_FILE: Final = (
    *("<|fim_pad|>", "<fim-pad>", "<fim_pad>", "<PAD>", "[PAD]"),
    *("<|fim_repo|>", "<|repo_name|>", "<fim-repo>", "<REPO>", "<reponame>"),
    *("<|file_sep|>", "<|plamo:file_separator|>"),
)
INFILL_ENDS: Final = (*_NEXT_FILE, "<|endoftext|>", "<file_sep>", "<|file_separator|>", "▁<EOT>", "<EOT>")
"""The stop tokens for a fill-in-the-middle completion."""

_STOP_TOKENS: Final = (
    *("<|eot_id|>", "<|eom_id|>", "<|eot|>", "<|im_end|>", "<|ifm|im_end|>", "<|end|>", "<end_of_turn>", "<turn|>"),
    *("<|return|>", "<|call|>", "<|flush|>", "<|calls|>", "<|tool_response>", "<end_of_utterance>"),
    *("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "<EOT>", "_<EOT>", "[EOT]", "[EOS]", "[e~["),
    "<｜end▁of▁sentence｜>",  # noqa: RUF001  # DeepSeek uses full-width bars.
    *_NEXT_FILE,
)
# These are control tokens of Harmony, the chat format of GPT-OSS.
_HARMONY: Final = ("<|channel|>", "<|message|>", "<|start|>", "<|constrain|>", "<|end|>")


def end_texts(has: Callable[[str], bool]) -> list[str]:
    """Return the tokens at which llama.cpp stops generating. ``has`` tests whether a token is in the vocabulary."""
    ends = list(filter(has, _STOP_TOKENS))
    if has("<|end|>") and (has("<|return|>") or has("<|flush|>")) and (has("<|call|>") or has("<|calls|>")):
        ends.remove("<|end|>")  # GPT-OSS ends its reasoning with this token and then continues.
    if has("</s>") and (has("<|tool_response>") or has("<|plamo:eos|>") or has('<rfl:parameter name="')):
        ends.remove("</s>")  # In these vocabularies, the token is an HTML tag.
    return ends


def control_tokens(has: Callable[[str], bool]) -> list[str]:
    """Return the tokens that llama.cpp treats as control tokens, whatever type the GGUF gives them."""
    markers = (marker for row in _PREFIX_FIRST for marker in row)
    return list(dict.fromkeys([*end_texts(has), *filter(has, (*markers, *_HARMONY))]))
