"""A model's tokenizer together with its chat templates. `IdsOnly` serves models without a tokenizer.

Templates are compiled on first use, because even compilation can hang. Rendering follows ``llama-server`` for a GGUF
model, and transformers for a checkpoint. Raises CallerError for invalid messages, and ModelRefused for unusable files.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import chain, takewhile
from pathlib import Path
from typing import Any, Final

from meshd.errors import CallerError, ModelRefused
from meshd.inference.engines import ENGINES
from meshd.inference.text.piece_table import PackedTokens
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import CALL_ENDS, MARKUP
from meshd.inference.text.turns import Ids, TurnMarks
from meshd.inference.text.worker.conversation import plain_messages
from meshd.inference.text.worker.encoder import Encoder, config_end_ids, read_config
from meshd.inference.text.worker.template import ChatTemplate
from meshd.models.formats.manifest import read_manifest, tokenizer_sha256
from meshd.models.gguf.tokenizer import TEMPLATES_KEY
from meshd.models.tokenizer.tokenizer_json import TEMPLATE_FILE, library_vocabulary

# The defaults of these sampling parameters are read from the model's generation config.
_SAMPLING: Final = ("temperature", "top_p", "top_k", "min_p", "repetition_penalty")
_TEMPLATE_HINT: Final = "`meshd pull SOURCE --chat-template FILE` gives it one"
# This ChatML template is the fallback for a GGUF model that has no chat template.
_CHATML: Final = (
    "{% for m in messages %}{{ '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>\n' }}{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)


class TextModel(Encoder):
    """The tokenizer, chat templates and end-of-sequence tokens of the model in ``folder``."""

    fault = ""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.sampling = _sampling(folder)
        self._sources, self._warning = _template_sources(folder, self._config), ""
        self._is_base = not any(self._sources.values())
        if self._of_gguf and self._sources.get("default", "") in ("", "chatml"):
            if self._is_base:
                self._warning = (
                    f"this model has no chat template, so ChatML is used, as llama.cpp does; {_TEMPLATE_HINT}"
                )
            self._sources["default"] = self._sources.get("tool_use", _CHATML)

    @property
    def template_facts(self) -> TemplateFacts:
        """The template's basic capabilities, which `find_facts` completes."""
        try:
            return self._template.facts
        except CallerError as error:
            return TemplateFacts(fault=error.message)

    def chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        variables: Mapping[str, Any] | None = None,
        *,
        continue_final: bool = False,
        limit: int | None = None,
        verbatim: Mapping[str, Sequence[int]] | None = None,
    ) -> list[int]:
        """Apply the chat template to ``messages``, and return the token ids. See `Text.chat` for the arguments."""
        template = self._tool_template if (variables or {}).get("tools") else self._template
        prepared = self._masked_all(plain_messages(messages))
        text = template.render(prepared, self._masked_all(variables or {}), continue_final=continue_final)
        ids: list[int] = []
        for at, part in enumerate(re.split(f"({'|'.join(map(re.escape, verbatim))})", text) if verbatim else [text]):
            ids += verbatim[part] if verbatim and at % 2 else self._ids(part, limit, "messages")
        # A checkpoint's template emits the BOS token, but many GGUF templates rely on llama.cpp to add it.
        return self._begun(ids) if self._of_gguf else ids

    def find_turn_end(self) -> frozenset[int]:
        """Run the template, and return all EOS ids, including the token that it puts after an assistant turn."""
        with contextlib.suppress(CallerError):
            _ = self._template
        return self.eos_ids

    def find_facts(self) -> TemplateFacts:
        """Run the template, and return its full capabilities, including reasoning efforts and the tool-call format."""
        facts = replace(self.template_facts, infills=self._infill is not None, is_missing=self._is_base)
        if facts.fault:
            return facts
        notation = self._tool_template.notation
        call_end_ids = frozenset(i for text, i in self._added_ids.items() if text in (*CALL_ENDS, notation.call_end))
        efforts = self._template.efforts()
        effort_tags = self._template.effort_tags(efforts)
        return replace(
            facts,
            efforts=frozenset(efforts),
            effort_tags=effort_tags,
            tools=notation.tools,
            markup=self._control_tokens(" ".join(chain([notation.markup], facts.think_tags, *effort_tags))),
            call_end_ids=call_end_ids,
            warning=self._warning,
            turns=self._turn_marks(self.eos_ids | call_end_ids),
        )

    def _control_tokens(self, markup: str) -> tuple[tuple[int, str], ...]:
        """Return the ids and texts of the control tokens in ``markup`` that detokenization would otherwise omit."""
        ids = set(self._plain(markup)) & self._added.keys() - self.eos_ids
        tokens = ((i, self._added[i]) for i in sorted(ids))
        return tuple((i, token.content) for i, token in tokens if token.special and token.content not in MARKUP)

    def _turn_marks(self, end_ids: frozenset[int]) -> TurnMarks:
        """Find the token ids that delimit assistant turns in the templates.

        A header is the token sequence that precedes both past and new responses.
        """
        headers, preambles = set[Ids](), set[Ids]()
        for template in {self._template, self._tool_template}:
            for earlier, openings in template.turn_openings():
                opened = [self._after_message(text) for text in openings]
                columns = zip(self._after_message(earlier), *opened, strict=False)
                header = tuple(ids[0] for ids in takewhile(lambda ids: len(set(ids)) == 1, columns))
                if opened and header:
                    headers.add(header)
                    preambles.update(ids[len(header) :] for ids in opened)
        return TurnMarks(tuple(sorted(headers)), tuple(sorted(preambles)), end_ids)

    def _after_message(self, text: str) -> Ids:
        """Tokenize the template markup that follows a message, starting at its first control token if it has one.

        Earlier text is skipped, because its tokens may merge with the end of the message and so vary.
        """
        ids = self._ids(f"a{text}")
        return tuple(ids[next((at for at, token in enumerate(ids) if token in self._added), len(self._ids("a"))) :])

    @functools.cached_property
    def _template(self) -> ChatTemplate:
        """The model's default chat template. Raises CallerError if the model cannot chat."""
        if "default" not in self._sources:
            raise CallerError(
                f"this model has no chat template: use /v1/completions; {_TEMPLATE_HINT}", param="messages"
            )
        try:
            template = ChatTemplate(self._sources["default"], self._special, of_gguf=self._of_gguf)
        except CallerError as error:
            raise CallerError(f"{error.message}; {_TEMPLATE_HINT} that works", param="messages") from None
        # The end-of-turn token is registered here so that every worker escapes it in messages, even one that never runs
        # `find_turn_end`.
        ids = self._plain(template.turn_end())
        inner = set(self._plain(template.notation.inner)) & self._added.keys() - self.eos_ids
        # Skip an end-of-turn token that also closes reasoning or the text before a tool call, because such a token must
        # not stop generation.
        if ids and ids[0] in inner:
            ids = [i for i in ids if i in self._added and i not in inner]
        shared = self._special.get("bos_token") == self._special.get("eos_token")
        if ids and ids[0] in self._added and (ids[0] != self._bos or shared):
            self.eos_ids |= {ids[0]}
            self._control = self._control_pattern()
        return template

    @functools.cached_property
    def _tool_template(self) -> ChatTemplate:
        default = self._template
        try:
            return ChatTemplate(self._sources["tool_use"], self._special, of_gguf=self._of_gguf)
        except KeyError:
            return default
        except CallerError as error:
            self._warning = f"its template for tools is not used: {error.message}"
            return default

    def _masked_all(self, value: Any) -> Any:
        if isinstance(value, str):
            return self._masked(value)
        if isinstance(value, Mapping):
            return {self._masked_all(key): self._masked_all(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self._masked_all(item) for item in value]
        return value


def _template_sources(folder: Path, config: Mapping[str, Any]) -> dict[str, str]:
    """Return the model's templates by name. A separate template file overrides all others."""
    if (folder / TEMPLATE_FILE).is_file():
        return {"default": (folder / TEMPLATE_FILE).read_text("utf-8", "replace")}
    source = config.get("chat_template")
    if source is None:
        source = read_config(folder / "chat_template.json").get("chat_template")
    if isinstance(source, list):
        named = {str(entry.get("name")): entry.get("template") for entry in source if isinstance(entry, Mapping)}
    else:
        further = read_config(folder / "generation_config.json").get(TEMPLATES_KEY)
        named = {**(further if isinstance(further, Mapping) else {}), "default": source}
    return {name: text for name, text in named.items() if isinstance(text, str)}


def _sampling(folder: Path) -> dict[str, int | float]:
    config = read_config(folder / "generation_config.json")
    return {
        name: config[name] for name in _SAMPLING if type(config.get(name)) in (int, float) and abs(config[name]) < 1e9
    }


# --- models without a tokenizer ---------------------------------------------------------------------------------------
# Test checkpoints, and those whose vocabulary only their own code reads, have no usable tokenizer. They still serve callers that
# send ``tokens``. Text raises a CallerError with the cause and the fix.


class IdsOnly:
    """Replaces `TextModel` for a model without a usable tokenizer. ``cause`` gives the reason for error messages."""

    def __init__(self, folder: Path, cause: str) -> None:
        self.eos_ids = frozenset(config_end_ids(folder))
        self.sampling = _sampling(folder)
        of_gguf = library_vocabulary(folder) is not None
        remedy = "pull another GGUF of it or its checkpoint" if of_gguf else "add its tokenizer.json and pull it again"
        self.fault = f"this model cannot read text ({cause}): send token ids (tokens), or {remedy}"

    def encode(self, *_text: object, **_options: object) -> list[int]:
        raise CallerError(self.fault, param="prompt")

    infill = encode

    def chat(self, *_messages: object, **_options: object) -> list[int]:
        raise CallerError(self.fault, param="messages")

    def packed_tokens(self) -> PackedTokens:
        return PackedTokens()

    def find_turn_end(self) -> frozenset[int]:
        return self.eos_ids

    def find_facts(self) -> TemplateFacts:
        return TemplateFacts(fault=self.fault)


def open_text(folder: Path, read: Callable[[Path], TextModel] = TextModel) -> TextModel | IdsOnly:
    """Load the tokenizer in ``folder``, or return `IdsOnly` if the model has no usable tokenizer.

    Raises ModelRefused if the tokenizer was corrupted after the model was stored, or if it needs llama.cpp and this
    node does not have that installed.
    """
    if not ENGINES["llama"].installed and library_vocabulary(folder) is not None:
        raise ModelRefused(
            "this node takes no requests: only llama.cpp reads this model's vocabulary; run `meshd install gguf`"
        )
    try:
        return read(folder)
    except ModelRefused as error:
        if (folder / "tokenizer.json").is_file() and not _is_as_stored(folder):
            raise
        return IdsOnly(folder, error.message)


def _is_as_stored(folder: Path) -> bool:
    try:
        return read_manifest(folder).tokenizer_sha256 == tokenizer_sha256(folder)
    except ModelRefused:
        return False
