"""One node whose KV cache fills up and stays full, against the last release and ``llama-server`` (``LLAMA_BIN``).

``latency`` sends different prompts to a model with Llama 8B's KV cache behind tiny weights. A real model moves the same
bytes, but computes longer in between. The programs run one after another, because each needs the whole KV memory. It
reports the tail of the time to first token, the longest gap within a response, the bytes written to disk, and the
resident memory. With several clients, a gap includes a chunk of the others' prefill. The workload ``drafts`` has so few
different tokens that prompt lookup proposes many drafts, which sampling then rejects.

``families`` compares a full cache with an empty one, for each kind of cache. Two nodes of this checkout take turns: one
has a full cache, and the other keeps no finished chats.

``memory`` compares the growth of resident memory with the size of the cached tokens. It measures again five seconds after
the older half of the chats has expired, and then checks that the newer half is still cached.

    FULL_CACHE_PARTS      latency,families,memory
    FULL_CACHE_PROGRAMS   meshd,release,server
    FULL_CACHE_WORKLOADS  one,four,drafts
    FULL_CACHE_FAMILIES   dense,q8,window,hybrid,latent,sparse,compressed
    FULL_CACHE_ROUNDS     3
    FULL_CACHE_PROMPTS    100
    FULL_CACHE_MB         6000
"""

import os
import random
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

import psutil

from benchmarks import Recorder, quantiles, ratio_fields
from benchmarks.rigs import llama_server
from benchmarks.rigs.gguf_file import FOLDER
from benchmarks.rigs.random_gguf import letter_id, random_gguf
from benchmarks.rigs.versions import CURRENT, in_turns, node_of, release
from benchmarks.speed.server import chat, decode_speed
from meshd.vocabulary import MB
from tests.household.models import write_chat_model
from tests.models.tiny_gguf import TOKENS
from tests.released.checkout import SEVENTH_RELEASE

PARTS = os.environ.get("FULL_CACHE_PARTS", "latency,families,memory").split(",")
PROGRAMS = os.environ.get("FULL_CACHE_PROGRAMS", "meshd,release,server").split(",")
FAMILIES = os.environ.get("FULL_CACHE_FAMILIES", "dense,q8,window,hybrid,latent,sparse,compressed").split(",")
ROUNDS = int(os.environ.get("FULL_CACHE_ROUNDS", "3"))
PROMPTS = int(os.environ.get("FULL_CACHE_PROMPTS", "100"))
KV_MB = int(os.environ.get("FULL_CACHE_MB", "6000"))
PROMPT_TOKENS, RESPONSE_TOKENS = 800, 16
SERVER_CONTEXT = 16384  # llama-server keeps the other chats in its prompt cache, outside this context.
LETTERS = "abcdefgijklmnopqrsuvwxyz"  # Each is one token in all of these models.
FAMILY_CAPACITY_MB = 900
FAMILY_PROMPTS = 64  # This many chats fill either that memory or a stage's table of sessions.
TOKEN_BYTES = 128 << 10  # This is one token's KV cache in Llama 8B.
CHATS_PER_HALF = 16
TTL_S = 90  # This must be longer than it takes to send both halves of the chats.
SETTLE_S = 5  # The memory of an expired chat must be returned within this time.


class Workload(NamedTuple):
    clients: int = 1
    letters: str = LETTERS
    temperature: float = 0.0


ALL_WORKLOADS = {"one": Workload(), "four": Workload(clients=4), "drafts": Workload(letters="abc", temperature=2.0)}
WORKLOADS = os.environ.get("FULL_CACHE_WORKLOADS", ",".join(ALL_WORKLOADS)).split(",")


def ask(url, number, workload, id_of):
    """Return the response to a prompt that shares no prefix with any other. It consists of the workload's letters."""
    text = "".join(random.Random(number).choices(workload.letters, k=PROMPT_TOKENS))
    bias = {id_of(letter): 100 for letter in workload.letters}
    messages = [{"role": "user", "content": text}]
    return chat(url, messages, RESPONSE_TOKENS, logit_bias=bias, temperature=workload.temperature)


def usage_of_children():
    """Return the MB that this process's descendants have written to disk, and the MB of their private memory."""
    children = psutil.Process().children(recursive=True)
    written_bytes = sum(child.io_counters().write_bytes for child in children)
    return written_bytes / MB, sum((memory := child.memory_info()).rss - memory.shared for child in children) / MB


@contextmanager
def running(program, file):
    """Yield the URL of one of the `PROGRAMS`."""
    if program == "server":
        llama_server.server_folder()
        with llama_server.llama_server(file, "--ctx-size", str(SERVER_CONTEXT), "--cache-ram", str(KV_MB)) as url:
            yield url
    else:
        version = CURRENT if program == "meshd" else release(SEVENTH_RELEASE)
        with node_of(version, file, "--capacity-mb", str(KV_MB)) as url:
            yield url


def latency_of(url, workload):
    written_before_mb, empty_mb = usage_of_children()
    began = time.perf_counter()
    with ThreadPoolExecutor(workload.clients) as clients:
        responses = list(clients.map(lambda number: ask(url, number, workload, letter_id), range(PROMPTS)))
    seconds = time.perf_counter() - began
    written_mb, full_mb = usage_of_children()
    return {
        "prompt_tokens": responses[0].usage["prompt_tokens"],
        "first_token_s": quantiles([response.first_ms / 1e3 for response in responses]),
        "gap_s": quantiles([gap / 1e3 for response in responses for gap in response.gaps_ms]),
        "seconds": seconds,
        "written_mb": round(written_mb - written_before_mb),
        "grown_mb": round(full_mb - empty_mb),
    }


def latency():
    file = random_gguf(FOLDER, "8B-cache")
    for number in range(ROUNDS):
        for name in WORKLOADS:
            for program in in_turns(PROGRAMS, number):
                with running(program, file) as url:
                    fields = latency_of(url, ALL_WORKLOADS[name])
                Recorder("full_cache").row(workload=name, program=program, round=number, **fields)


def full_over_empty(file, *flags):
    """Return the fields for prefill and for decode."""
    flags = ("--capacity-mb", str(FAMILY_CAPACITY_MB), "--draft", "off", *flags)
    with node_of(CURRENT, file, *flags) as full, node_of(CURRENT, file, *flags, "--prefix-cache-mb", "0") as empty:
        for number in range(FAMILY_PROMPTS):
            ask(full, number, Workload(), TOKENS.index)
        ask(empty, 0, Workload(), TOKENS.index)
        prefill, decode = [], []
        for number in range(ROUNDS):
            # A round has several prompts, so that it includes a pause that comes only every few requests.
            numbers = range(FAMILY_PROMPTS + 8 * number, FAMILY_PROMPTS + 8 * (number + 1))
            found = {full: [], empty: []}
            for prompt in numbers:
                for url in in_turns(found, prompt):
                    found[url].append(ask(url, prompt, Workload(), TOKENS.index))
            prefill.append(sum(each.first_ms for each in found[empty]) / sum(each.first_ms for each in found[full]))
            full_speed, empty_speed = (statistics.harmonic_mean(map(decode_speed, each)) for each in found.values())
            decode.append(full_speed / empty_speed)
    return {"prefill": ratio_fields(prefill), "decode": ratio_fields(decode)}


def families():
    for family in FAMILIES:
        cache, flags = ("dense", ("--kv-type", "q8")) if family == "q8" else (family, ())
        file = FOLDER / f"full-cache-{cache}.gguf"
        if not file.exists():
            write_chat_model(file.with_suffix(".part"), cache).replace(file)
        Recorder("full_cache").row(family=family, **full_over_empty(file, *flags))


def memory():
    file = random_gguf(FOLDER, "8B-cache")
    older, newer = range(CHATS_PER_HALF), range(CHATS_PER_HALF, 2 * CHATS_PER_HALF)
    with node_of(CURRENT, file, "--capacity-mb", str(KV_MB), "--prefix-cache-ttl", str(TTL_S)) as url:

        def usage_of(numbers):
            return [ask(url, number, Workload(), letter_id).usage for number in numbers]

        def record(state, usages):
            tokens_mb = sum(usage["total_tokens"] for usage in usages) * TOKEN_BYTES / MB
            Recorder("full_cache").row(state=state, tokens_mb=tokens_mb, grown_mb=usage_of_children()[1] - empty_mb)

        _, empty_mb = usage_of_children()
        expiring = usage_of(older)
        expires_at = time.monotonic() + TTL_S
        time.sleep(2 * SETTLE_S)
        staying = usage_of(newer)
        record("all cached", expiring + staying)
        time.sleep(expires_at + SETTLE_S - time.monotonic())
        record("half expired", staying)
        for usage in usage_of(newer):
            assert usage["prompt_tokens_details"]["cached_tokens"] >= PROMPT_TOKENS, "a newer chat was evicted"


def run():
    FOLDER.mkdir(exist_ok=True)
    for part in PARTS:
        {"latency": latency, "families": families, "memory": memory}[part]()
