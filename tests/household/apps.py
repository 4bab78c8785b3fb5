"""The household's apps: their requests in each API, and a client that hides no error of the room."""

import json
from dataclasses import dataclass, field

import httpx

from tests.chain.vision.tiny import noise, part, saved
from tests.household.models import CHAT, SIDE_MODELS
from tests.models.tiny_gguf import TOKENS

RESPONSE_TOKENS = 96
# The tokenizer merges none of these characters, so each is one token.
_LETTERS = "abcdefgijklmnopqrsuvwxyz    "
# The chat template adds at most this many tokens to a message.
_TEMPLATE_TOKENS = 13
_SHORTEST_MESSAGE = 8
# Each of these side requests is sent this often. A burst is larger than the number of requests that a node runs at once.
COPIES = {"burst": 18, "embeddings": 8}
_SCHEMA = {
    "type": "object",
    "properties": {"city": {"type": "string", "maxLength": 24}, "unit": {"enum": ["C", "F"]}},
    "required": ["city", "unit"],
    "additionalProperties": False,
}
_PATHS = {
    "chain": "/chain",
    "openai": "/v1/chat/completions",
    "drafts": "/v1/chat/completions",
    "responses": "/v1/responses",
    "anthropic": "/v1/messages",
    "ollama": "/api/chat",
    "embeddings": "/v1/embeddings",
}


@dataclass(frozen=True)
class Request:
    """A request. Its prompt and response together have at most ``tokens`` tokens."""

    label: str
    api: str
    body: dict
    tokens: int


@dataclass
class Response:
    """What an app has received so far. ``status`` is 0 if the connection broke."""

    text: str = ""
    finish: str = ""
    status: int = 200
    error: str = ""
    ids: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    prompt_tokens: int = 0  # This is known only if the request has asked for its usage.


def chat_request(label, api, messages, max_tokens=RESPONSE_TOKENS, **fields):
    body = {"model": CHAT, "stream": True, **fields}
    if api == "openai" and not fields:
        # Log probabilities also show an error that is too small to change a token.
        body["logprobs"] = True
    if fields:
        # Tools and images add tokens that only the node can count.
        body["stream_options"] = {"include_usage": True}
    if api == "drafts":
        body["logit_bias"] = {TOKENS.index(letter): 100 for letter in "ab"}
    if api == "ollama":
        body |= {"messages": messages, "options": {"temperature": 0, "num_predict": max_tokens}}
    elif api == "responses":
        body |= {"input": messages, "temperature": 0, "max_output_tokens": max_tokens}
    else:
        body |= {"messages": messages, "temperature": 0, "max_tokens": max_tokens}
    return Request(label, api, body, _prompt_tokens(messages) + max_tokens)


def _prompt_tokens(messages):
    return _TEMPLATE_TOKENS + sum(len(message["content"]) + _TEMPLATE_TOKENS for message in messages)


def user_message(rng, tokens):
    return {"role": "user", "content": "".join(rng.choices(_LETTERS, k=tokens - 1)) + "?"}


def continued(messages, rng, tokens, context):
    """Return a chat with one more user message, so that it has about ``tokens`` tokens with the response.

    If that does not fit in ``context``, the user edits an earlier message instead.
    """
    taken = _prompt_tokens(messages) + _TEMPLATE_TOKENS + RESPONSE_TOKENS
    if messages and taken + _SHORTEST_MESSAGE > context:
        return continued(messages[:-2], rng, tokens, context)
    return [*messages, user_message(rng, max(_SHORTEST_MESSAGE, tokens - taken))]


def side_requests(kind, rng):
    """Return the concurrent requests of one of `history.SIDE_REQUESTS`."""
    message = user_message(rng, 40)
    match kind:
        case "burst":
            return [chat_request(kind, "openai", [user_message(rng, 12)], 3) for _ in range(4)]
        case "embeddings":
            body = {"model": SIDE_MODELS[kind], "input": [message["content"], "the cat"], "truncate": True}
            return [Request(kind, kind, body, 0)]
        case "second model":
            fields = {"model": SIDE_MODELS[kind]}
        case "schema":
            fields = {"response_format": {"type": "json_schema", "json_schema": {"name": "place", "schema": _SCHEMA}}}
        case "tools":
            tool = {"type": "function", "function": {"name": "weather", "parameters": _SCHEMA}}
            fields = {"tools": [tool], "tool_choice": rng.choice(("auto", "required"))}
        case "image":
            message["content"] = [{"type": "text", "text": message["content"]}, part(saved(noise(rng.randrange(99))))]
            fields = {}
    return [chat_request(kind, "openai", [message], **fields)]


def send(http, url, request, response):
    """Send a request once, and fill in ``response`` as it arrives. A response that has token ids is resumed."""
    body = request.body | ({"resume": {"tokens": list(response.ids)}} if response.ids else {})
    try:
        with http.stream("POST", url + _PATHS[request.api], json=body, timeout=None) as stream:
            response.status = stream.status_code
            for line in stream.iter_lines():
                # A slow response starts with keep-alive spaces.
                if (data := line.removeprefix("data: ").lstrip()).startswith("{"):
                    _read_event(json.loads(data), response)
    except httpx.TransportError as error:
        response.status = 0
        response.error = repr(error)
    return response


def _read_event(event, response):
    """Add one event of any API to a response."""
    match event:
        case {"error": error} | {"response": {"error": error}} | {"type": "error", "message": error} if error:
            response.error = json.dumps(error)
        case {"choices": [{"delta": delta, "finish_reason": finish} as choice]}:
            calls = [call["function"] for call in delta.get("tool_calls") or ()]
            response.text += (delta.get("content") or "") + "".join(text for call in calls for text in call.values())
            response.logprobs += [each["logprob"] for each in (choice.get("logprobs") or {}).get("content") or ()]
            response.finish = finish or response.finish
        case {"choices": [], "usage": {"prompt_tokens": tokens}}:
            response.prompt_tokens = tokens
        case {"message": {"content": text}, "done": _}:
            response.text += text
            response.finish = event.get("done_reason", "")
        case {"finish_reason": finish} | {"delta": {"stop_reason": finish}}:
            response.finish = finish
        case {"type": "response.completed" | "response.incomplete" as finish}:
            response.finish = finish
        case {"tokens": _, "text": text} | {"delta": {"text": text}} | {"delta": str(text)}:
            response.text += text
            response.ids += event.get("tokens", [])
        case {"data": embeddings}:
            response.text = json.dumps(embeddings)
            response.finish = "stop"
