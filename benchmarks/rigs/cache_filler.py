"""Gives nodes a small KV cache and fills it with finished chats, as on a node that has run for a while."""

import random
from concurrent.futures import ThreadPoolExecutor

import httpx

from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import MB

# A cache of this size holds every benchmark's requests. One that takes all free memory would need hours to fill.
CACHE_TOKENS = 8192
WORDS = ("house", "water", "light", "road", "green", "stone", "night", "bread", "and", "the", "of", "with")
_CHAT_TOKENS = 400
_PATIENCE_S = 600

_rng = random.Random(1)


def capacity_flag(model, ranges):
    """Return the flag that leaves a node with any of the layer ``ranges`` a KV cache of about `CACHE_TOKENS`."""
    spec = model.spec
    size_bytes = max(spec.weight_bytes(layers) + kv_bytes_for(spec, layers, CACHE_TOKENS) for layers in ranges)
    return "--capacity-mb", str(size_bytes // MB)


def fill_caches(urls):
    """Send new chats to the nodes at ``urls`` until a round only replaces older chats.

    Returns the share of each cache that finished chats take. The rest is what the last requests had reserved.
    """
    with httpx.Client(trust_env=False, timeout=_PATIENCE_S) as client, ThreadPoolExecutor(len(urls)) as pool:

        def send_chat(url):
            messages = [{"role": "user", "content": document(_CHAT_TOKENS)}]
            client.post(f"{url}/v1/chat/completions", json={"messages": messages, "max_tokens": 2}).raise_for_status()

        def share(url):
            status = client.get(f"{url}/status").raise_for_status().json()
            return status["memory"]["caches_mb"] / max(1, status["kv_total_mb"])

        shares = [0.0] * len(urls)
        while True:
            list(pool.map(send_chat, urls * 2))
            before, shares = shares, list(map(share, urls))
            # An engine reports its memory with a delay, so at first nothing seems to grow.
            if min(shares) > 0.5 and sum(shares) <= sum(before):
                return [round(each, 2) for each in shares]


def document(tokens):
    """Return a new text in which each word is a token."""
    return " ".join(_rng.choices(WORDS, k=tokens))
