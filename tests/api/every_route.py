"""One question in the spelling of each route that generates."""

from __future__ import annotations

from typing import Any

ROUTES = (
    "/chain",
    "/v1/completions",
    "/v1/chat/completions",
    "/v1/responses",
    "/v1/messages",
    "/api/chat",
    "/api/generate",
)
_NAMES = {
    "/v1/responses": {"max_tokens": "max_output_tokens"},
    "/v1/messages": {"stop": "stop_sequences"},
    "/api/chat": {"max_tokens": "num_predict"},
    "/api/generate": {"max_tokens": "num_predict"},
}


def question(path: str, **settings: Any) -> dict[str, Any]:
    """The body that asks for a whole answer, with settings that are named as in a chat completion."""
    named = {_NAMES.get(path, {}).get(name, name): value for name, value in ({"max_tokens": 30} | settings).items()}
    body = {"stream": False, **({"options": named} if path.startswith("/api/") else named)}
    if path in ("/v1/completions", "/api/generate"):
        return body | {"prompt": "hi"}
    return body | {"input" if path == "/v1/responses" else "messages": [{"role": "user", "content": "hi"}]}


def text_of(answer: Any) -> str:
    """The text in any route's answer."""
    if isinstance(answer, str):
        return answer
    if isinstance(answer, list):
        return text_of(answer[0])
    names = ("choices", "output", "message", "content", "response", "text")
    return text_of(next(answer[name] for name in names if name in answer))
