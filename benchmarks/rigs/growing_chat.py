"""A chat of random token ids with a node or with ``llama-server``, which measures prefill and decode at its current depth.

The chat only grows, so no program needs to roll its KV cache back. Times are taken by the streaming client.
"""

import json
import tempfile
import time
from contextlib import contextmanager
from functools import partial

import httpx
import numpy as np

from benchmarks.rigs.askers import Streamed
from benchmarks.rigs.llama_server import llama_server
from benchmarks.rigs.long_chat import cached_tokens, random_prompt, respond

_TIMEOUT_S = 3600
# A program may resume from a checkpoint up to this many tokens before the end of the chat.
_MAX_RECOMPUTED = 192


class GrowingChat:
    """``complete`` takes a prompt and a length, and returns the greedy response and the number of cached tokens."""

    def __init__(self, complete, seed=0, history=()):
        self.history = list(history)
        self._complete = complete
        self._seed = seed

    def turn(self, prompt_tokens, response_tokens):
        """Append a prompt and its response. Return the response and the number of tokens that were prefilled."""
        depth = len(self.history)
        prompt = self.history + random_prompt(prompt_tokens, (self._seed, depth))
        response, cached = self._complete(prompt, response_tokens)
        assert cached >= depth - _MAX_RECOMPUTED, f"only {cached} of the chat's {depth} tokens were cached"
        assert len(response.tokens) == response_tokens, f"the response ended after {len(response.tokens)} tokens"
        self.history = prompt + response.tokens
        return response, len(prompt) - cached

    def fill(self, depth):
        """Extend the chat to ``depth`` tokens. The last two are decoded, which warms that code path up."""
        missing = depth - len(self.history) - 2
        assert missing > 0, f"the chat has {len(self.history)} tokens, and so cannot grow to {depth}"
        self.turn(missing, 2)

    def speeds(self, prompt_tokens, response_tokens):
        """Return the prefill and decode speeds of one more turn, in tokens per second."""
        response, prefilled = self.turn(prompt_tokens, response_tokens)
        return {"prefill": 1000 * prefilled / response.first_ms, "decode": decode_speed([response])}


def decode_speed(responses):
    """Return the total tokens per second of ``responses``, during the time in which all of them were decoding."""
    start = max(response.times[0] for response in responses)
    end = min(response.times[-1] for response in responses)
    assert start < end, "the responses did not overlap"
    progress = (np.interp((start, end), response.times, range(len(response.times))) for response in responses)
    return float(sum(after - before for before, after in progress)) / (end - start)


def complete_on_node(room, prompt, length):
    (name,) = room.nodes
    response = respond(room, name, prompt, length)
    return response, cached_tokens(response)


def _lines(stream):
    """Yield a response's lines. httpx's own method also splits at Unicode line breaks, which random tokens contain."""
    rest = ""
    for text in stream.iter_text():
        *lines, rest = (rest + text).split("\n")
        yield from lines


def complete_on_server(url, prompt, length):
    body = {"prompt": prompt, "n_predict": length, "temperature": 0, "stream": True, "return_tokens": True}
    with httpx.Client(trust_env=False, timeout=_TIMEOUT_S, verify=False) as client:
        response = Streamed(time.perf_counter())
        with client.stream("POST", f"{url}/completion", json=body) as stream:
            for line in _lines(stream.raise_for_status()):
                if line.startswith("data: {"):
                    response.last = json.loads(line.removeprefix("data: "))
                    assert "error" not in response.last, response.last
                    tokens = [] if response.last["stop"] else response.last["tokens"]
                    response.tokens += tokens
                    response.times += [time.perf_counter()] * len(tokens)
    return response, response.last["timings"]["cache_n"]


@contextmanager
def restored_server_chat(file, filler, depth, *flags):
    """Yield a chat of ``depth`` tokens with a server for ``file``, whose KV cache the cheaper model ``filler`` computed."""
    with tempfile.TemporaryDirectory() as folder:
        flags = (*flags, "--slot-save-path", folder)
        with llama_server(filler, *flags) as url:
            chat = GrowingChat(partial(complete_on_server, url))
            chat.fill(depth)
            _slot_action(url, "save")
        with llama_server(file, *flags) as url:
            _slot_action(url, "restore")
            yield GrowingChat(partial(complete_on_server, url), history=chat.history)


def _slot_action(url, action):
    reply = httpx.post(f"{url}/slots/0?action={action}", json={"filename": "chat"}, trust_env=False, timeout=_TIMEOUT_S)
    assert reply.is_success, reply.text
