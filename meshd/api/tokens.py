"""``/tokenize`` and ``/detokenize``, with the fields of both vLLM and llama.cpp's server."""

from __future__ import annotations

from meshd.api.attachments.notes import Notes
from meshd.api.fields import Fields, token_ids
from meshd.api.http.message import Request, Response, Writer, json_response
from meshd.api.parsing.body import EntryModel, chat_prompt
from meshd.errors import CallerError
from meshd.hosting.hosted_model import HostedModel

# /detokenize accepts at most this multiple of the context length in tokens. The tokenizer runs one job at a time, so
# more would stall other requests.
_MAX_CONTEXT_MULTIPLE = 8


async def tokenize(fields: Fields, own: EntryModel, _node: HostedModel, _request: Request, _writer: Writer) -> Response:
    """Return the ids of ``messages``, ``prompt`` (vLLM) or ``content`` (llama.cpp). Raises CallerError."""
    tokens = await (chat_prompt(fields, own, Notes()) if fields.given("messages") else _encode(fields, own))
    document = {"tokens": list(tokens), "count": len(tokens), "max_model_len": own.spec.context}
    describes_tools = fields.get("tools") and own.text.template.tools is None
    return json_response({**document, "generic_tools": True} if describes_tools else document)


async def _encode(fields: Fields, own: EntryModel) -> list[int]:
    name = "prompt" if fields.given("prompt") else "content"
    if not fields.given(name):
        raise CallerError("one of prompt, content and messages is required", param="prompt")
    begin = fields.flag("add_special_tokens", fields.flag("add_special", default=name == "prompt"))
    special = fields.flag("parse_special", default=name == "content")
    tokens = await own.text.encode(fields.text(name), special=special, limit=own.spec.context)
    added = [] if begin else await own.text.encode("")
    return tokens[len(added) :] if tokens[: len(added)] == added else tokens


async def detokenize(
    fields: Fields, own: EntryModel, _node: HostedModel, _request: Request, _writer: Writer
) -> Response:
    """Return the text of ``tokens``, without control tokens. Raises CallerError."""
    tokens, most = (
        token_ids(fields.get("tokens"), "tokens", own.spec.vocab_size),
        _MAX_CONTEXT_MULTIPLE * own.spec.context,
    )
    if len(tokens) > most:
        raise CallerError(f"tokens must have at most {most} ids, not {len(tokens)}", param="tokens")
    text = await own.text.decode(tokens)
    return json_response({"prompt": text, "content": text})
