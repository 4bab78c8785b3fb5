"""The embedding APIs of OpenAI and Ollama, and the reranking APIs of Jina, Cohere and Text Embeddings Inference.

Each handler parses its request format, runs the model, and formats the result. Large responses are sent in chunks, so
that they do not stall token streams. Handlers raise CallerError, ContextLengthExceeded, Busy, and the errors of
`Embeddings.pool`.
"""

from __future__ import annotations

import base64
import math
import struct
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import takewhile
from operator import itemgetter
from typing import Any, Final

import trio

from meshd.api.attachments.notes import ignored_headers
from meshd.api.fields import Fields, checked_text, shown, token_ids
from meshd.api.http.budget import MemoryBudget
from meshd.api.http.message import Headers, Request, Response, Writer, dump_json
from meshd.api.parsing.body import EntryModel
from meshd.api.parsing.parameters import unread
from meshd.errors import CallerError, ContextLengthExceeded
from meshd.hosting.hosted_model import HostedModel
from meshd.inference.pooling import VALUE_BYTES, InputText, TokenInput
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.vocabulary import MB

# One request may embed or rerank at most this many inputs.
MAX_INPUTS: Final = 32_768
MAX_REQUEST_BYTES: Final = 64 * MB  # This limits the memory for one request's token ids and results.
# All embedding requests on a node share this much memory for token ids and results.
_MEMORY_BUDGET_BYTES: Final = 256 * MB
_RESPONSE_CHUNK_BYTES: Final = 64 << 10
# These field values request what meshd does anyway, so they are not reported in X-Mesh-Ignored.
_DEFAULT_FIELD_VALUES: Final[Mapping[str, tuple[object, ...]]] = {
    "truncation_direction": ("right", "Right"),
    "encoding_format": ("float",),
    "output_dtype": ("float",),
    "stream": (False,),
}
# For error messages, each task has a name, a description of its models, and a hint on how to get such a model.
_TASKS: Final = {
    "": ("chat", "a chat model", "GET /v1/models lists the others"),
    "embedding": (
        "embeddings",
        "an embedding model, for /v1/embeddings and /api/embed",
        "`meshd run sentence-transformers/all-MiniLM-L6-v2` adds one that does",
    ),
    "rerank": (
        "reranking",
        "a reranker, for /v1/rerank",
        "`meshd run cross-encoder/ms-marco-MiniLM-L6-v2` adds one that does",
    ),
}
_OTHER_TOKENIZER: Final = (
    "These may be the ids of OpenAI's tokenizer: send text instead"
    " (in LangChain: OpenAIEmbeddings(check_embedding_ctx_length=False))"
)


@dataclass(frozen=True, slots=True)
class _Texts:
    """The inputs to embed or rerank. ``items`` are either all strings or all lists of token ids.

    For reranking, each item is paired with ``query``.
    """

    items: Sequence[Any]
    param: str
    truncate: bool
    limit: int
    query: str | None = None


@dataclass(frozen=True, slots=True)
class _Computed:
    results: Sequence[bytes]
    tokens: int
    took_s: float


def require_task(own: EntryModel, task: str | None) -> None:
    """Raise CallerError unless the model supports ``task`` (see `Offer.task`). None accepts any model."""
    its = own.embedder.task if own.embedder else ""
    if task is not None and task != its:
        raise CallerError(
            f'"{own.spec.name}" does not support {_TASKS[task][0]}: it is {_TASKS[its][1]}. {_TASKS[task][2]}',
            param="model",
        )


class EmbeddingRoutes:
    """The HTTP handlers for embeddings and reranking. All clients share one memory budget for the results."""

    def __init__(self) -> None:
        self._memory = MemoryBudget(_MEMORY_BUDGET_BYTES, "memory for embeddings")

    async def openai(
        self, fields: Fields, own: EntryModel, node: HostedModel, request: Request, writer: Writer
    ) -> Response | None:
        """Handle OpenAI's ``/v1/embeddings``."""
        embedder, items = _embedder(own), _inputs(fields)
        if not items:
            raise CallerError("input is required: a text, a list of texts, or token ids", param="input")
        in_base64 = fields.choice("encoding_format", ("float", "base64")) == "base64"
        width = fields.integer(_dimensions_field(fields), embedder.dimensions, 1, embedder.dimensions)
        # This is a vLLM parameter, in which -1 keeps as many tokens as fit.
        kept = fields.integer("truncate_prompt_tokens", 0, -1, 1 << 31)
        limit = min(kept, own.spec.context) if kept > 0 else own.spec.context
        texts = _Texts(items, "input", fields.flag("truncate") or bool(kept), limit)
        if in_base64:  # OpenAI's SDK requests base64, and LangChain uses that SDK to send ids from OpenAI's tokenizer.
            await _refuse_foreign_ids(items, own)

        def entry(index: int, result: bytes) -> bytes:
            vector = _shortened(result, width, unit=embedder.normalize and width < embedder.dimensions)
            shown_as = b'"%b"' % base64.b64encode(vector) if in_base64 else _floats(vector)
            return b'{"object":"embedding","index":%d,"embedding":%b}' % (index, shown_as)

        async with self._computed(texts, own, node, request) as done:
            rest = {"object": "list", "model": own.spec.name, "usage": _usage(done)}
            return await _send_list("data", map(entry, range(len(items)), done.results), rest, _headers(fields), writer)

    async def ollama(
        self, fields: Fields, own: EntryModel, node: HostedModel, request: Request, writer: Writer
    ) -> Response | None:
        """Handle Ollama's ``/api/embed``, which returns unit vectors. A request without input only loads the model."""
        embedder = _embedder(own)
        asked = fields.integer(_dimensions_field(fields), 0, -(1 << 31), 1 << 31)
        width = min(asked, embedder.dimensions) if asked > 0 else embedder.dimensions
        items = [] if fields.get("input") == "" else _inputs(fields)
        texts = _Texts(items, "input", fields.flag("truncate", default=True), _ollama_limit(fields, own))
        unit = not embedder.normalize or width < embedder.dimensions
        async with self._computed(texts, own, node, request) as done:
            rest = {
                "model": fields.text("model") or own.spec.name,
                "total_duration": int((request.waited_s + done.took_s) * 1e9),
                "load_duration": int(request.waited_s * 1e9),
                "prompt_eval_count": done.tokens,
            }
            vectors = (_floats(_shortened(result, width, unit=unit)) for result in done.results)
            return await _send_list("embeddings", vectors, rest, _headers(fields), writer)

    async def legacy(
        self, fields: Fields, own: EntryModel, node: HostedModel, request: Request, _writer: Writer
    ) -> Response:
        """Handle ``/api/embeddings``, Ollama's older embedding route."""
        items = [prompt] if (prompt := fields.text("prompt")) else []
        texts = _Texts(items, "prompt", fields.flag("truncate", default=True), _ollama_limit(fields, own))
        async with self._computed(texts, own, node, request) as done:
            return Response(200, b'{"embedding":%b}' % _floats(b"".join(done.results)), _headers(fields))

    async def rerank(
        self, fields: Fields, own: EntryModel, node: HostedModel, request: Request, _writer: Writer
    ) -> Response:
        """Handle ``/v1/rerank`` and return the documents' scores.

        A request with ``texts`` instead of ``documents`` gets a plain list, as in Text Embeddings Inference.
        """
        embedder, bare = _embedder(own), fields.given("texts") and not fields.given("documents")
        param = "texts" if bare else "documents"
        if not fields.given("query"):
            raise CallerError("query is required: the text that the documents are ranked for", param="query")
        documents = _documents(fields, param)
        most = fields.integer("top_n", fields.integer("top_k", 0, 0, 1 << 31), 0, 1 << 31) or len(documents)
        repeats = fields.flag("return_text" if bare else "return_documents")
        query = fields.object("query").text("text") if isinstance(fields.get("query"), dict) else fields.text("query")
        gives_logits = all(step != "softmax" for _, step in embedder.head)
        squashes = not fields.flag("raw_scores") and gives_logits
        texts = _Texts(documents, param, fields.flag("truncate", default=True), own.spec.context, query)
        async with self._computed(texts, own, node, request) as done:
            scores = [struct.unpack("<f", result)[0] for result in done.results]
        best = sorted(range(len(scores)), key=lambda index: -scores[index])[:most]
        ranked = [(index, _sigmoid(scores[index]) if squashes else scores[index]) for index in best]
        if bare:
            rows = [
                {"index": at, "score": score, **({"text": documents[at]} if repeats else {})} for at, score in ranked
            ]
            return Response(200, dump_json(rows), _headers(fields))
        results: list[dict[str, Any]] = [{"index": at, "relevance_score": score} for at, score in ranked]
        for result in results if repeats else ():
            given = fields.get(param)[result["index"]]
            result["document"] = {"text": documents[result["index"]], **(given if isinstance(given, dict) else {})}
        head = {"id": request.request_id, "object": "list", "model": own.spec.name}
        return Response(200, dump_json(head | {"results": results, "usage": _usage(done)}), _headers(fields))

    @asynccontextmanager
    async def _computed(
        self, texts: _Texts, own: EntryModel, node: HostedModel, request: Request
    ) -> AsyncIterator[_Computed]:
        """Run the model and yield the results, charging their memory to the tenant until the context exits."""
        embedder, began = _embedder(own), trio.current_time()
        if len(texts.items) > MAX_INPUTS:
            raise CallerError(f"{texts.param} may have at most {MAX_INPUTS} entries", param=texts.param)
        inputs: list[TokenInput] = []
        with self._memory.share(request.tenant) as share:

            def count(size: int) -> None:
                if share.taken + size > MAX_REQUEST_BYTES:
                    raise CallerError(
                        f"the ids and results of {texts.param} would take more than {MAX_REQUEST_BYTES // MB} MB:"
                        " send it in several requests",
                        param=texts.param,
                    )
                share.grow(size)

            count(len(texts.items) * embedder.dimensions * VALUE_BYTES)
            async for part in _encoded(texts, own):
                count(sum(len(each.ids) for each in part))
                inputs += part
            results = await node.embeddings.pool(inputs, request.tenant) if inputs else []
            yield _Computed(results, sum(each.tokens for each in inputs), trio.current_time() - began)


# --- requests ---------------------------------------------------------------------------------------------------------

# These constants limit the size of one tokenizer batch. Batches are small, because the tokenizer runs one job at a time
# and chat requests must not be starved.
_TOKENIZE_BATCH_TEXTS: Final = 128
_TOKENIZE_BATCH_CHARS: Final = 128 << 10
_MAX_RANK_FIELDS: Final = 16
# The check for ids from another tokenizer examines this many inputs, and this many ids of each input.
_MAX_TESTED_INPUTS, _MAX_TESTED_IDS = 16, 64
# These thresholds detect token ids that come from another model's tokenizer. The ids are decoded and encoded again. A
# request is rejected if at least `_MIN_TESTED_IDS` ids were tested, and the number that did not survive reaches both
# `_MIN_LOST_IDS` and the fraction `_MIN_LOST_FRACTION`. Of OpenAI's ids, 40% do not survive with BERT's vocabulary, and 4% with
# XLM-R's.
_MIN_TESTED_IDS, _MIN_LOST_IDS, _MIN_LOST_FRACTION = 6, 3, 0.02


def _embedder(own: EntryModel) -> EmbedderSpec:
    assert own.embedder is not None  # noqa: S101 - The route has checked that this is an embedding or reranking model.
    return own.embedder


def _dimensions_field(fields: Fields) -> str:
    """Return the name of the field that sets the embedding size. Mistral and Voyage use ``output_dimension``."""
    return "dimensions" if fields.given("dimensions") else "output_dimension"


def _inputs(fields: Fields) -> Sequence[Any]:
    match given := fields.get("input"):
        case None:
            return []
        case str() | [int(), *_]:
            return [given]
        case list():
            return given
    raise CallerError(f"input must be a text, a list of texts, or token ids, not {shown(given)}", param="input")


def _documents(fields: Fields, param: str) -> list[str]:
    """Return each document's text. For an object, use the fields in Cohere's ``rank_fields``, by default ``text``."""
    given, names = fields.get(param), dict.fromkeys(fields.strings("rank_fields", _MAX_RANK_FIELDS) or ["text"])
    if not isinstance(given, list):
        raise CallerError(f"{param} must be a list of texts, not {shown(given)}", param=param)

    def text_of(item: object, place: str) -> str:
        if not isinstance(item, dict):
            return checked_text(item, place)
        found = [checked_text(item[name], f"{place}.{name}") for name in names if item.get(name) is not None]
        if not found:
            raise CallerError(
                f"{place} has no field {' or '.join(map(shown, names))}: rank_fields names the fields that are read",
                param=place,
            )
        return "\n".join(found)

    return [text_of(item, f"{param}[{at}]") for at, item in enumerate(given)]


def _ollama_limit(fields: Fields, own: EntryModel) -> int:
    asked = fields.object("options").integer("num_ctx", 0, -1, 1 << 31)
    return min(asked, own.spec.context) if asked > 0 else own.spec.context


async def _encoded(texts: _Texts, own: EntryModel) -> AsyncIterator[Sequence[TokenInput]]:
    """Yield an embedding request's inputs as token ids, in small batches."""
    of_ids = bool(texts.items) and isinstance(texts.items[0], list)
    assert isinstance(own.text, InputText)  # noqa: S101 - Embedding models always have a text worker.
    for first, items in _slices(texts.items):
        numbered = [(f"{texts.param}[{at}]", item) for at, item in enumerate(items, first)]
        if of_ids:
            yield [_from_ids(item, param, texts, own) for param, item in numbered]
            await trio.lowlevel.checkpoint()
        else:
            checked = [checked_text(item, param) for param, item in numbered]
            yield await own.text.inputs(
                checked, query=texts.query, limit=texts.limit, truncate=texts.truncate, param=texts.param, first=first
            )


def _slices(items: Sequence[Any]) -> Iterator[tuple[int, Sequence[Any]]]:
    first, size = 0, 0
    for end, item in enumerate(items, 1):
        size += len(item) if isinstance(item, str | list) else 0
        if end == len(items) or end - first == _TOKENIZE_BATCH_TEXTS or size >= _TOKENIZE_BATCH_CHARS:
            yield first, items[first:end]
            first, size = end, 0


async def _refuse_foreign_ids(items: Sequence[Any], own: EntryModel) -> None:
    """Raise CallerError if the token ids seem to come from another tokenizer, because they fail a round trip.

    Such ids may all be within the vocabulary, and would silently produce meaningless embeddings.
    """
    before, after = _embedder(own).before, _embedder(own).after
    tried = lost = 0
    for at, item in enumerate(items[:_MAX_TESTED_INPUTS]):
        if not isinstance(item, list):
            return
        ids = _checked_ids(item, f"input[{at}]", own)
        if (before or after) and ids[: len(before)] == before and ids[len(ids) - len(after) :] == after:
            return  # Accept the ids, because they include special tokens that only the model's own tokenizer adds.
        spelled = await _decodable_prefix(ids, own)
        changed, again = await _round_trip(spelled, own)
        if changed and (await _round_trip(await _decodable_prefix(again[len(before) :], own), own))[0]:
            # This input proves nothing, because even ids from the model's own tokenizer change when its text is decoded
            # and encoded again.
            continue
        tried, lost = tried + len(spelled), lost + changed
    if tried >= _MIN_TESTED_IDS and lost >= max(_MIN_LOST_IDS, _MIN_LOST_FRACTION * tried):
        raise CallerError(
            f"input has ids that {own.spec.name} never produces from text. {_OTHER_TOKENIZER}", param="input"
        )


async def _decodable_prefix(ids: Sequence[int], own: EntryModel) -> list[int]:
    """Return the first token ids, at most `_MAX_TESTED_IDS`, stopping before any that decodes to no text."""
    pieces = [(token, await own.text.piece(token)) for token in ids[:_MAX_TESTED_IDS]]
    return [token for token, _ in takewhile(itemgetter(1), pieces)]


async def _round_trip(ids: list[int], own: EntryModel) -> tuple[int, Sequence[int]]:
    """Decode and re-encode token ids; return the number of ids that were lost, and the new ids.

    The first and the last id do not count, since the input may have been cut within a word.
    """
    again = await own.text.encode(await own.text.decode(ids))
    return (Counter(ids[1:-1]) - Counter(again)).total(), again


def _checked_ids(given: object, param: str, own: EntryModel) -> tuple[int, ...]:
    try:
        return token_ids(given, param, own.spec.vocab_size)
    except CallerError as error:
        foreign = isinstance(given, list) and all(type(token) is int and token >= 0 for token in given)
        raise CallerError(f"{error.message}. {_OTHER_TOKENIZER}", param=param) if foreign else error from None


def _from_ids(given: object, param: str, texts: _Texts, own: EntryModel) -> TokenInput:
    """Build an embedding input from token ids, adding the model's start and end tokens if they are missing."""
    ids = _checked_ids(given, param, own)
    if not ids:
        raise CallerError(f"{param} has no token ids", param=param)
    before, after = _embedder(own).before, _embedder(own).after
    ids = ids[len(before) :] if ids[: len(before)] == before else ids
    ids = ids[: -len(after)] if after and ids[-len(after) :] == after else ids
    free_tokens = texts.limit - len(before) - len(after)
    if free_tokens < 1 or (len(ids) > free_tokens and not texts.truncate):
        raise ContextLengthExceeded(
            f"the input length exceeds the context length: {param} has more than {texts.limit} tokens", param=param
        )
    whole = (*before, *ids[:free_tokens], *after)
    return TokenInput(struct.pack(f"<{len(whole)}i", *whole))


# --- responses --------------------------------------------------------------------------------------------------------


def _headers(fields: Fields) -> Headers:
    """Return the response headers. ``X-Mesh-Ignored`` lists unused fields, unless they request default behaviour."""
    usual = [name for name, values in _DEFAULT_FIELD_VALUES.items() if fields.document.get(name) in values]
    ignored = [name for name in unread(fields) if name not in ("model", "keep_alive", *usual)]
    return ("Content-Type", "application/json"), *ignored_headers(ignored)


def _usage(done: _Computed) -> dict[str, int]:
    return {"prompt_tokens": done.tokens, "total_tokens": done.tokens}


def _sigmoid(score: float) -> float:
    small = math.exp(-abs(score))
    return (1.0 if score >= 0 else small) / (1.0 + small)


def _shortened(vector: bytes, width: int, *, unit: bool) -> bytes:
    """Truncate a vector to ``width`` values, and with ``unit`` normalise it to length 1."""
    if not unit:
        return vector[: width * VALUE_BYTES]
    values = struct.unpack_from(f"<{width}f", vector)
    length = math.hypot(*values) or 1.0
    return struct.pack(f"<{width}f", *[value / length for value in values])


def _floats(vector: bytes) -> bytes:
    """Format a float32 vector as a JSON list. Nine digits round-trip any float32, in half the space of a double."""
    count = len(vector) // VALUE_BYTES
    return b"[%b]" % (b",".join([b"%.9g"] * count) % struct.unpack(f"<{count}f", vector))


async def _send_list(
    name: str, items: Iterable[bytes], rest: dict[str, Any], headers: Headers, writer: Writer
) -> Response | None:
    """Respond with the JSON object ``rest``, extended by the list ``items`` under the key ``name``.

    A large response is streamed in chunks.
    """
    part = bytearray(b'%b,"%b":[' % (dump_json(rest).rstrip()[:-1], name.encode()))
    for index, item in enumerate(items):
        if len(part) >= _RESPONSE_CHUNK_BYTES:
            if not writer.started:
                await writer.start(200, headers)
            await writer.send(bytes(part))
            await trio.lowlevel.checkpoint()
            part.clear()
        part += b"," + item if index else item
    part += b"]}"
    if not writer.started:
        return Response(200, bytes(part), headers)
    await writer.send(bytes(part))
    return None
