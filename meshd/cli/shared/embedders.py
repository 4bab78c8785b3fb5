"""Handles embedding models and rerankers, which cannot chat, for `meshd run`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

import typer

from meshd.client import Client
from meshd.errors import UsageError

_EXAMPLES: Final[Mapping[str, tuple[str, str, Mapping[str, object]]]] = {
    "embedding": ("turns texts into vectors", "/v1/embeddings", {"input": ["a text", "another"]}),
    "rerank": ("ranks documents for a query", "/v1/rerank", {"query": "a pet", "documents": ["a car", "a cat"]}),
}


def tasks_in(client: Client) -> dict[str, str]:
    """Map every name and alias of the room's non-chat models to the model's task ("embedding" or "rerank")."""
    models = (model for model in client.get("/v1/models")["data"] if model.get("task"))
    return {name: model["task"] for model in models for name in (model["id"], *model.get("aliases", ()))}


def use(client: Client, url: str, name: str, task: str, text: str, keep_alive: str | None) -> None:
    """Print the embedding of ``text``, as Ollama does. Without a text, print how apps call the model."""
    does, path, body = _EXAMPLES[task]
    example = f"curl {url}{path} -H 'Content-Type: application/json' -d '{json.dumps({'model': name, **body})}'"
    if text and task == "embedding":
        typer.echo(json.dumps(client.embed([text], model=name, keep_alive=keep_alive)[0]))
    elif text:
        raise UsageError(f"{name} {does} and cannot chat: {example}")
    else:
        typer.echo(f"{name} is ready. It {does}, and does not chat. Apps use it like this:\n  {example}", err=True)
        if task == "embedding":
            typer.echo(f"Ollama's /api/embed works too, and so does: meshd run {name} 'a text'", err=True)
