"""``meshd ask`` and ``meshd chat``: answers in the terminal, streamed."""

from __future__ import annotations

import sys
from collections.abc import Generator, Mapping
from contextlib import closing
from typing import Annotated, Any, Final

import typer

from meshd.cli.common import Url, connect, text_of, typed
from meshd.cli.failure import tell
from meshd.client import Piece, RequestFailed
from meshd.errors import ContextLengthExceeded, MeshdError, UsageError

# The limits of every node, so exceeding one is a usage error (tests/cli/test_usage.py compares them).
MAX_TOKENS: Final = 1_000_000
MAX_TEMPERATURE: Final = 10.0
MAX_SEED: Final = 2**63 - 1

MaxTokens = Annotated[
    int, typer.Option("--max-tokens", metavar="N", min=1, max=MAX_TOKENS, help="Longest answer in tokens.")
]
Temperature = Annotated[
    float,
    typer.Option(
        "--temperature", metavar="T", min=0.0, max=MAX_TEMPERATURE, help="0 always takes the most likely token."
    ),
]
Seed = Annotated[
    int | None,
    typer.Option("--seed", metavar="N", min=-MAX_SEED - 1, max=MAX_SEED, help="The same seed gives the same answer."),
]
_AFRESH: Final = "/new starts a new conversation"

System = Annotated[str | None, typer.Option("--system", metavar="TEXT", help="The system message.")]


def ask(
    prompt: Annotated[str, typer.Argument(help="The question; - reads standard input.")],
    url: Url = None,
    max_tokens: MaxTokens = 256,
    temperature: Temperature = 0.0,
    system: System = None,
    seed: Seed = None,
    raw: Annotated[bool, typer.Option("--raw", help="Continue the text, without a chat template.")] = False,
    show_route: Annotated[bool, typer.Option("--show-route", help="Print which nodes computed the answer.")] = False,
) -> None:
    """Ask one question and print the answer as it comes. With several --url, it continues at the next node if one dies."""
    text = typed(lambda stdin: stdin.read()) if prompt == "-" else text_of(prompt, "PROMPT")
    if not (text if raw else text.strip()):  # usually an empty variable or file in a script
        raise UsageError(f"{'standard input' if prompt == '-' else 'PROMPT'} is empty: there is nothing to answer")
    system = text_of(system, "--system") if system else None
    if raw and system:
        raise UsageError("--system is a message of the chat template, which --raw leaves out")
    body: dict[str, Any] = {"max_tokens": max_tokens, "temperature": temperature, "seed": seed}
    if raw:
        body["prompt"] = text
    else:
        body["messages"] = [
            *([{"role": "system", "content": system}] if system else []),
            {"role": "user", "content": text},
        ]
    with connect(url) as room:
        final = _print_stream(room.stream(**body))
    if show_route and final is not None:
        typer.echo(route_line(final), err=True)


def chat(
    url: Url = None,
    max_tokens: MaxTokens = 1024,
    temperature: Temperature = 0.7,
    system: System = None,
) -> None:
    """Have a conversation. Ctrl-C stops an answer, /new starts a new conversation, /quit or Ctrl-D ends."""
    start = [{"role": "system", "content": text_of(system, "--system")}] if system else []
    messages = list(start)
    with connect(url) as room:
        while True:
            try:
                said = typed(lambda _: input("> ")).strip()
            except (EOFError, KeyboardInterrupt):
                typer.echo()
                return
            if said == "/quit":
                return
            if said == "/new":
                messages = list(start)
                continue
            if not said:
                continue
            try:
                final = _print_stream(room.chat(messages, said, max_tokens=max_tokens, temperature=temperature))
                if final is not None and final["finish_reason"] == "length":
                    typer.echo(
                        _why_cut(final, max_tokens), err=not sys.stdin.isatty()
                    )  # scripts get only answers on stdout
            except KeyboardInterrupt:
                typer.echo(" [stopped]")
            except MeshdError as error:
                if not sys.stdin.isatty():  # a script needs the exit status
                    raise
                full = isinstance(error, RequestFailed) and error.error.get("code") == ContextLengthExceeded.code
                tell(f"{error.message}; {_AFRESH}" if full else error.message)


def _why_cut(answer: Mapping[str, Any], max_tokens: int) -> str:
    if answer["usage"]["completion_tokens"] >= max_tokens:
        return f"[the answer was cut after {max_tokens} tokens; --max-tokens allows more]"
    return f"[the answer was cut: the model's context is full; {_AFRESH}]"


def _print_stream(answer: Generator[Piece, None, None]) -> Mapping[str, Any] | None:
    final = None
    begun = False
    try:
        with closing(answer) as pieces:  # an interrupt cancels the request
            for piece in pieces:
                if piece.text:
                    sys.stdout.write(piece.text)
                    sys.stdout.flush()
                    begun = True
                final = piece.final or final
    except MeshdError:
        sys.stdout.write("\n" if begun else "")  # start the error on a new line
        raise
    sys.stdout.write("\n")
    return final


def route_line(answer: Mapping[str, Any]) -> str:
    """Format an answer's route: ``n1 0..15 8.1 ms -> n2 15..30 7.9 ms (cold), 31.2 tokens/s``, then any recoveries."""
    hops = " -> ".join(
        f"{hop['name']} {hop['layers'][0]}..{hop['layers'][1]} {hop.get('compute_ms', 0):.1f} ms"
        for hop in answer["route"]
    )
    line = f"{hops} ({answer['routing']['mode']}), {answer['timings']['tokens_per_s']:.1f} tokens/s"
    for lost in answer.get("recoveries", ()):
        line += f"; {lost['from']} -> {lost['to']} ({lost['reason']}) stalled {lost['stall_ms']:.0f} ms"
    return line
