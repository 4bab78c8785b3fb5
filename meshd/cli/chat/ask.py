"""`meshd ask` and `meshd chat`, which stream a model's responses to the terminal."""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from meshd.cli.chat import waiting
from meshd.cli.chat.conversation import COMMANDS, MAX_SEED, MAX_TEMPERATURE, MAX_TOKENS, Conversation
from meshd.cli.chat.images import accepts_images, with_images
from meshd.cli.chat.wrapping import WordWrapper, terminal_width
from meshd.cli.shared import own_node
from meshd.cli.shared.common import (
    NodeUrl,
    StateDir,
    connect_with_fallbacks,
    state_dir,
    stdin_text,
    styled,
    text_of,
    typed,
)
from meshd.cli.shared.failure import tell
from meshd.cli.shared.reach import connect, default_url
from meshd.cli.shared.reports import first_hive
from meshd.client import Client, Piece, RequestFailed
from meshd.client.answer import Content, Message
from meshd.errors import ContextLengthExceeded, MeshdError, UsageError
from meshd.inference.text.tool_formats import HERMES, THINK_TAGS
from meshd.inference.text.tool_parser import MessageParser
from meshd.models.catalog import listed

# This is the default of `meshd ask --max-tokens`.
ASK_TOKENS: Final = 256
CHAT_TEMPERATURE: Final = 0.7

MAX_TOKENS_OPTION: Final = typer.Option(
    "--max-tokens", metavar="N", min=1, max=MAX_TOKENS, help="Maximum number of tokens to generate."
)
TEMPERATURE_OPTION: Final = typer.Option(
    "--temperature",
    metavar="T",
    min=0.0,
    max=MAX_TEMPERATURE,
    help="Sampling temperature; 0 is greedy. Default: the Modelfile's value, else 0 (0.7 in a chat).",
)
MaxTokens = Annotated[int, MAX_TOKENS_OPTION]
Temperature = Annotated[float | None, TEMPERATURE_OPTION]
Seed = Annotated[
    int | None,
    typer.Option(
        "--seed", metavar="N", min=-MAX_SEED - 1, max=MAX_SEED, help="Random seed, for reproducible sampling."
    ),
]
System = Annotated[str | None, typer.Option("--system", metavar="TEXT", help="The system message.")]
Model = Annotated[
    str | None,
    typer.Option("--model", metavar="NAME", help="The model to use, as `meshd ps` shows it. [default: the first]"),
]
ShowRoute = Annotated[
    bool, typer.Option("--show-route", "--verbose", help="Print the speed, and the nodes that served the request.")
]

# This matches an argument that is probably not a word of an unquoted prompt: one that contains a space, is "-"
# (standard input), or looks like a network address.
_NO_PLAIN_WORD: Final = re.compile(r"\s|^-$|://|[a-z.]\S*:\d+$")
_NEW_CHAT_HINT: Final = "/new starts a new conversation"
_MULTILINE_DELIMITER: Final = '"""'
# This matches a slash command in the chat. Only Ollama's commands may have arguments, so that input such as "/tmp is
# full" is treated as a prompt.
_COMMAND: Final = re.compile(r"/([a-z]+|\?|(set|show|load|save|help|\?) .*)", re.DOTALL)
_HELP: Final = (
    f"{_NEW_CHAT_HINT}, /quit exits, Ctrl-C stops a response; put a multi-line "
    f"message between {_MULTILINE_DELIMITER} and {_MULTILINE_DELIMITER}"
)


def ask(
    words: Annotated[
        list[str],
        typer.Argument(metavar="PROMPT", help="The prompt, which may name image files; - reads standard input."),
    ],
    url: NodeUrl = None,
    state: StateDir = None,
    max_tokens: MaxTokens = ASK_TOKENS,
    temperature: Temperature = None,
    system: System = None,
    seed: Seed = None,
    raw: Annotated[bool, typer.Option("--raw", help="Continue the text, without a chat template.")] = False,
    show_route: ShowRoute = False,
    model: Model = None,
) -> None:
    """Send one prompt and stream the response. If the node fails, the request continues at a peer or the next --url."""
    prompt = _prompt_from_words(words)
    text = stdin_text() if prompt == "-" else text_of(prompt, "PROMPT")
    if not (text if raw else text.strip()):  # This usually comes from an empty variable or file in a script.
        raise UsageError(f"{'standard input' if prompt == '-' else 'PROMPT'} is empty: give a prompt")
    if raw and system:
        raise UsageError("--system needs the chat template, which --raw disables: use only one of them")
    body: dict[str, Any] = {"max_tokens": max_tokens, "temperature": temperature, "seed": seed}
    start = opening(system)
    client, first = _connect(url, state)
    model = model or first
    with client:
        if raw:
            body["prompt"] = text
        else:
            content = text if prompt == "-" else with_images(text, partial(accepts_images, client, model))
            body["messages"] = [*start, {"role": "user", "content": content}]
        final = _print_stream(_explained(client.stream(**body, model=model, wait=True), client, model), wraps=not raw)
    if show_route and final is not None:
        typer.echo(route_line(final), err=True)


def _prompt_from_words(words: Sequence[str]) -> str:
    """Join the words of an unquoted prompt. Raises UsageError if one looks like a model name or a node address."""
    if len(words) > 1 and (listed(words[0]) or any(_NO_PLAIN_WORD.search(word) for word in words)):
        raise UsageError("put the whole prompt in quotes; give a model as --model NAME, a node as --url ADDRESS")
    return " ".join(words)


def chat(
    url: NodeUrl = None,
    state: StateDir = None,
    max_tokens: MaxTokens = 1024,
    temperature: Temperature = None,
    system: System = None,
    model: Model = None,
) -> None:
    """Chat with a running model. Ctrl-C stops a response, /help lists the commands, /quit or Ctrl-D exits."""
    client, first = _connect(url, state)
    with client:
        model = model or first
        if temperature is None:
            temperature = chat_temperature(client, model)
        converse(client, opening(system), {"max_tokens": max_tokens, "temperature": temperature, "model": model})


def chat_temperature(client: Client, model: str | None) -> float:
    """Return the sampling temperature for a chat: the model's default if it has one, otherwise `CHAT_TEMPERATURE`.

    One-shot prompts leave the temperature to the node, which uses greedy decoding by default.
    """
    try:
        card = client.get(f"/v1/models/{model or first_hive(client).model}")
    except MeshdError:  # The first chat request will report the error.
        return CHAT_TEMPERATURE
    return float(card.get("default_parameters", {}).get("temperature", CHAT_TEMPERATURE))


def _connect(url: Sequence[str] | None, state: Path | None) -> tuple[Client, str | None]:
    if url:
        return connect(url, state), None
    folder = state_dir(state)
    return connect_with_fallbacks(own_node.url_for_asking(folder) or default_url(state), folder)


def opening(system: str | None) -> list[Message]:
    """Return the initial messages of a conversation: the system message, if there is one."""
    return [{"role": "system", "content": text_of(system, "--system")}] if system else []


def converse(client: Client, start: Sequence[Message], body: Mapping[str, Any], *, show_route: bool = False) -> None:
    """Read prompts and print responses until the user exits."""
    if sys.stdout.isatty():
        with suppress(ImportError):  # Windows has no readline, but its console provides line editing.
            importlib.import_module("readline")
    talk = Conversation(start, body, show_route=show_route)
    while (said := _next_message()) not in ("/quit", "/bye", "/exit"):
        try:
            if said in ("/new", "/clear"):
                talk.clear()
            elif _COMMAND.fullmatch(said):
                typer.echo(talk.run_slash_command(said) or _help_for(said), err=True)
            elif said:
                asked = with_images(said, partial(accepts_images, client, talk.body.get("model")))
                reply(client, talk.messages, asked, talk.body, show_route=talk.show_route, inline=sys.stdin.isatty())
        except KeyboardInterrupt:
            typer.echo(" [stopped]")
        except MeshdError as error:
            if not sys.stdin.isatty():  # A script needs a non-zero exit status to detect the failure.
                raise
            full = isinstance(error, RequestFailed) and error.error.get("code") == ContextLengthExceeded.code
            tell(f"{error.message}; {_NEW_CHAT_HINT}" if full else error.message)


def _help_for(command: str) -> str:
    words = command.split()
    if words[0] in ("/help", "/?") or command in ("/set", "/show"):
        return f"{_HELP}\n{COMMANDS}"
    return f"{' '.join(words[:2])} is not a supported command. {_HELP}; /help lists more"


def _next_message() -> str:
    try:
        said = typed(lambda _: input("> ")).strip()
        if not said.removeprefix("/set system ").startswith(_MULTILINE_DELIMITER):
            return said
        while said.count(_MULTILINE_DELIMITER) < 2:
            said += "\n" + typed(lambda _: input(". "))
    except (EOFError, KeyboardInterrupt):
        typer.echo()
        return "/quit"
    return said.replace(_MULTILINE_DELIMITER, "", 2).strip()


def reply(
    client: Client,
    messages: list[Message],
    said: Content,
    body: Mapping[str, Any],
    *,
    show_route: bool,
    inline: bool = False,
) -> None:
    """Print one response and add the turn to `messages`. A truncation notice goes to stderr unless `inline` is set."""
    answer = client.chat(messages, said, **body, wait=True)
    pieces = _without_reasoning(_explained(answer, client, body.get("model")))
    final = _print_stream(pieces, wraps=not body.get("response_format"))
    if final is not None and final["finish_reason"] == "length":
        typer.echo(_truncation_notice(final, body["max_tokens"]), err=not inline)
    if final is not None and show_route:
        typer.echo(route_line(final), err=True)


def _explained(answer: Generator[Piece, None, None], client: Client, model: str | None) -> Generator[Piece, None, None]:
    return waiting.explained(answer, partial(waiting.lacking, client, model))


def _without_reasoning(answer: Generator[Piece, None, None]) -> Generator[Piece, None, None]:
    """Print a leading ``<think>`` block dimly on stderr, and pass on the rest."""
    parser, thinking = MessageParser(HERMES, {}, THINK_TAGS[0]), False
    wrapper = WordWrapper(terminal_width(sys.stderr))
    with closing(answer) as pieces:
        for piece in pieces:
            said = parser.push(piece.text, last=bool(piece.final))
            if said.reasoning:
                styled(wrapper.push(said.reasoning), dim=True, nl=False, err=True)
                thinking = True
            if thinking and (said.content or piece.final):
                styled(wrapper.push("\n"), dim=True, err=True)
                thinking = False
            yield replace(piece, text=said.content)


def _truncation_notice(answer: Mapping[str, Any], max_tokens: int) -> str:
    if answer["usage"]["completion_tokens"] >= max_tokens:
        return f"[the response was truncated after {max_tokens} tokens; --max-tokens allows more]"
    return f"[the response was truncated: the model's context window is full; {_NEW_CHAT_HINT}]"


def _print_stream(answer: Generator[Piece, None, None], *, wraps: bool) -> Mapping[str, Any] | None:
    final = None
    begun = False
    wrapper = WordWrapper(terminal_width(sys.stdout) if wraps else None)
    try:
        with closing(answer) as pieces:  # Closing the generator cancels the request after an interrupt.
            for piece in pieces:
                if piece.text:
                    sys.stdout.write(wrapper.push(piece.text))
                    sys.stdout.flush()
                    begun = True
                final = piece.final or final
    except MeshdError:
        sys.stdout.write(wrapper.flush() + "\n" if begun else "")  # The error message should start on a new line.
        raise
    finally:
        sys.stdout.write(wrapper.flush())
    typer.echo()  # This also flushes stdout, so the line is complete before anything is written to stderr.
    if final is not None and (note := _disk_note(final)):
        typer.echo(note, err=True)
    return final


def _disk_note(answer: Mapping[str, Any]) -> str:
    """Return a note listing the layers that ran from disk during the request, or "" if none did."""
    places = [(*lost["layers"], lost["to"]) for lost in answer.get("recoveries", ()) if lost.get("from_disk")]
    at_the_end = [(*hop["layers"], hop["name"]) for hop in answer.get("route", ()) if hop.get("from_disk")]
    parts = [f"layers {start}..{end} ran from the disk of {name}" for start, end, name in at_the_end or places]
    return f"[{', '.join(parts)}, which is slower than memory]" if parts else ""


def route_line(answer: Mapping[str, Any]) -> str:
    """Format a response's route and any failovers, as in `n1 0..15 8.1 ms -> n2 15..30 7.9 ms (cold), 31.2 tokens/s`."""
    hops = " -> ".join(
        f"{hop['name']} {hop['layers'][0]}..{hop['layers'][1]} {hop.get('compute_ms', 0):.1f} ms"
        + (" from its disk" if hop.get("from_disk") else "")
        for hop in answer["route"]
    )
    line = f"{hops} ({answer['routing']['mode']}), {answer['timings']['tokens_per_s']:.1f} tokens/s"
    for lost in answer.get("recoveries", ()):
        line += f"; {lost['from']} -> {lost['to']} ({lost['reason']}) stalled {lost['stall_ms']:.0f} ms"
    return line
