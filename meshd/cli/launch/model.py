"""Selects a model for a coding agent, and reports its limitations. Raises LocalError or the client's errors."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from meshd.cli.launch.agents import Agent
from meshd.cli.models.choices import Resources, fitting
from meshd.cli.shared.bring_up import bring_up
from meshd.cli.shared.reports import listed_in, model_among, peers_of, status_of
from meshd.client import Client, RequestFailed
from meshd.errors import LocalError
from meshd.models.catalog import MENU, CatalogEntry, row_of
from meshd.models.names import find_model

# This dummy tool is sent to test whether a model's chat template supports tool calling.
_ANY_TOOL: Final = {"type": "function", "function": {"name": "any"}}

Advice = Callable[[str], str]
"""A function that takes a model's name, or "" if the room has no model, and recommends another. It may take a second."""


@dataclass(frozen=True, slots=True)
class AgentModel:
    """The model properties that matter to an agent. `context_with_q8` is 0 unless a q8 KV cache allows a longer context."""

    name: str
    context: int
    context_with_q8: int
    has_tools: bool
    sees: bool


def choose(client: Client, agent: Agent, given: str | None, advice: Advice) -> str:
    """Resolve `given` to the name of one of the room's models.

    The default is the first running model that suits the agent, or otherwise the first chat model.
    """
    cards: dict[str, Any] = {card.get("full_name", card["id"]): card for card in client.get("/v1/models")["data"]}
    own = [model.model for model in status_of(client).models]
    running = [*own, *peers_of(client).models, *(listed_in(client) or ())]
    names: list[str] = list(dict.fromkeys([*running, *cards]))
    chatting = [name for name in names if not cards.get(name, {}).get("task")]
    if given is not None:
        labelled = {card["id"]: name for name, card in cards.items()}
        name: str | None = labelled.get(given) or find_model(given, names)
        if name is None:
            others = f", only {', '.join(chatting)}" if chatting else ""
            raise LocalError(f"the room has no model {given!r}{others}: `meshd run {shlex.quote(given)}` adds it")
        if name not in chatting:
            raise LocalError(f"{name} is not a chat model: {advice(name)}")
        return name
    if not chatting:
        raise LocalError(f"the room has no chat model: {advice('')}")
    return next((name for name in chatting if name in running and _suits(client, agent, name)), chatting[0])


def prepare(client: Client, name: str) -> AgentModel:
    """Wait until the room can serve a model, and return the model's properties."""
    if not _is_only_on_peers(client, name):
        name = bring_up(client, name, "", here=False, named=False)
    # Tokenise a prompt with a dummy tool to detect native tool calling. The request is routed to a node that can apply
    # the model's chat template, which is the only way to find out.
    tokenized = client.post("/tokenize", {"model": name, "prompt": "Hi", "tools": [_ANY_TOOL]})
    model = describe(client, name)
    return replace(model, has_tools=False) if tokenized.get("generic_tools") else model


def _is_only_on_peers(client: Client, name: str) -> bool:
    """Return whether the model is configured only on peers, in which case this node forwards requests to them."""
    is_own = model_among(status_of(client).models, name) is not None
    is_listed = find_model(name, listed_in(client) or ()) is not None
    return not is_own and not is_listed and find_model(name, peers_of(client).models) is not None


def _suits(client: Client, agent: Agent, name: str) -> bool:
    with suppress(RequestFailed, LocalError):  # The request fails while the model is still downloading.
        return not shortcomings(agent, describe(client, name))
    return False


def describe(client: Client, name: str) -> AgentModel:
    """Fetch a model's capabilities and the context length that the room supports for it."""
    shown = client.post("/api/show", {"model": name})
    context = shown["model_info"].get("mesh.context_length")
    if not context:
        raise LocalError(
            f"the context length of {name} is not known yet: run `meshd wait`, "
            "which returns when the room is ready, then try again"
        )
    own = model_among(status_of(client).models, name)
    return AgentModel(
        name=name,
        context=context,
        context_with_q8=(own.context_with_q8 or 0) if own else 0,
        has_tools="tools" in shown["capabilities"] and not shown.get("generic_tools"),
        sees="vision" in shown["capabilities"],
    )


def best_instead(resources: Resources, agent: Agent, name: str) -> str:
    """Return a message recommending the best model, other than `name`, that suits the agent and fits the room."""

    def suits(row: CatalogEntry) -> bool:
        has_tools = "tools" in row.capabilities or not agent.calls_tools
        is_too_short = 0 < row.context < _needed_tokens(agent)
        return has_tools and not is_too_short and row != row_of(name)

    if best := fitting(resources, filter(suits, MENU)):
        return f"`meshd run {best[0].name}` adds the best {'other ' if name else ''}model that fits the room"
    return f"`meshd invite` adds a device and its memory, since no recommended model for {agent.program} fits the room"


def _needed_tokens(agent: Agent) -> int:
    return 2 * agent.prompt_tokens


def shortcomings(agent: Agent, model: AgentModel, advice: Advice = lambda _: "run another model") -> list[str]:
    """Return the reasons why the agent will not work well with the model, each with a suggested fix."""
    found = []
    if agent.calls_tools and not model.has_tools:
        found.append(
            f"{model.name} has no native tool calling in its chat template, so {agent.program} will often fail to read or"
            f" edit files: {advice(model.name)}, and `meshd launch aider` needs no tools"
        )
    needed = _needed_tokens(agent)
    if model.context < needed:
        name = shlex.quote(model.name)
        if model.context_with_q8 >= needed:
            remedy = (
                f"`meshd run {name} --kv-type q8` raises the context length to about {model.context_with_q8} tokens"
            )
        else:
            longer = (
                f"if `meshd show {name}` reports that the model allows a longer context, raise "
                "--context in `meshd start`, or add memory (`meshd invite`)"
            )
            remedy = f"{longer}; else {advice(model.name)}"
        found.append(
            f"the context of {model.name} is too short: it has {model.context} tokens, and {agent.program} needs"
            f" {needed}, of which its system prompt takes about {agent.prompt_tokens}; {remedy}"
        )
    return found
