"""What the check of tool calls costs a response that calls no tool, against a release that has no such check.

A real coding agent's tools are recorded as in ``agents`` (root, npm). One node of each version, with the defaults, gets those
tools and everyday questions. The nodes take turns, and must give the same text. A mere tool call is not timed.

    TOOL_TEXT_MODEL   a GGUF file whose context holds the tools. Default: Granite 3.1 1B-A400M in Q8_0
    TOOL_TEXT_AGENT   opencode
    TOOL_TEXT_ROUNDS  10
"""

import os
import statistics
import tempfile
from pathlib import Path

from benchmarks import Recorder, ratio_fields
from benchmarks.rigs.versions import CURRENT, in_turns, node_of, release
from benchmarks.speed.agents import as_chat, recorded
from benchmarks.speed.server import PROSE, chat, decode_speed
from tests.devices.supplies.trained_models import granite
from tests.released.checkout import SEVENTH_RELEASE

AGENT = os.environ.get("TOOL_TEXT_AGENT", "opencode")
ROUNDS = int(os.environ.get("TOOL_TEXT_ROUNDS", "10"))
TOKENS = 64
MIN_CHUNKS = 8  # A response with fewer chunks of text is a tool call, or too short to time.
TEMPERATURES = (0.0, 0.7)


def measure(urls, tools, temperature):
    """Return a row's fields. ``urls`` has this checkout's node, and then the release's."""
    speeds = []
    for number in range(ROUNDS):
        messages = [{"role": "user", "content": PROSE[number % len(PROSE)]}]
        settings = {"tools": tools, "temperature": temperature, "seed": number}
        responses = {url: chat(url, messages, TOKENS, **settings) for url in in_turns(urls, number)}
        new, old = map(responses.get, urls)
        if min(len(new.times), len(old.times)) < MIN_CHUNKS:
            continue
        if new.text != old.text:
            raise RuntimeError(f"the versions gave different responses: {new.text!r} and {old.text!r}")
        speeds.append((decode_speed(new), decode_speed(old)))
    if not speeds:
        raise RuntimeError("the model gave no response in prose")
    return {
        **ratio_fields([ours / theirs for ours, theirs in speeds]),
        "tokens_per_s": statistics.median(ours for ours, _ in speeds),
        "prompt_tokens": new.usage["prompt_tokens"],
    }


def run():
    if os.geteuid() != 0:
        print("skipped: the agent runs in a network namespace, which needs root")
        return
    with tempfile.TemporaryDirectory() as scratch:
        tools = as_chat(recorded(AGENT, Path(os.environ.get("AGENTS_RECORDED", scratch)))[0])["tools"]
    file = Path(os.environ.get("TOOL_TEXT_MODEL") or granite())
    with node_of(CURRENT, file) as ours, node_of(release(SEVENTH_RELEASE), file) as theirs:
        for temperature in TEMPERATURES:
            fields = measure((ours, theirs), tools, temperature)
            Recorder("tool_text").row(agent=AGENT, tools=len(tools), temperature=temperature, **fields)
