"""The arithmetic of the synthetic test model, whose layers have no weights and whose hidden state is a hash.

Layer i at position p turns the hidden state r into r' as follows:

    kv[p], r' = split(H(seed, i, p, kv[p-1], r))

``kv[p]`` therefore hashes all of the layer's input up to p. The output head maps the last hidden state to an id in
32..126. A skipped, repeated or stale layer, a wrong position or another session's KV changes every later token. A
response that equals the reference has therefore passed through the right layers in the right order. Released nodes
compute the same function, so it must never change. This module does no I/O.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from hashlib import blake2b
from typing import Final

from meshd.errors import BadTensor
from meshd.inference.engine import MAX_TOP_LOGPROBS, Choice, Sampling
from meshd.inference.hash_engine.ranks import FIRST_ID, RANKS, logprob, ranked, sample_rank
from meshd.inference.schedule import ID_BYTES
from meshd.vocabulary import LayerRange

# One token's hidden state is a digest of this many bytes.
ROW_BYTES: Final = 16
# The test model has this many token ids, one for each byte value.
VOCABULARY: Final = 256


@dataclass(slots=True)
class Digests:
    """A session's state in a range of test model layers: each layer's ``kv`` digests, and a log of the output rows.

    Only the last digest of a layer is read.
    """

    # Each layer's digests share one buffer, because a separate object per digest would take five times the memory.
    kv: list[bytearray]
    log: list[bytes] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.log)


class HashArithmetic:
    """Computes the layers and the output head of one synthetic test model. It holds no session state."""

    def __init__(self, num_layers: int, seed: int = 0) -> None:
        self.num_layers = num_layers
        self.name = f"hash:{num_layers}:{seed}:"
        base = self.name.encode()
        # Copying a layer's hasher is faster than creating one.
        self._layer = [blake2b(base + b"layer:%d:" % i, digest_size=2 * ROW_BYTES) for i in range(num_layers)]
        self._head = base + b"head:"
        self._draw = base + b"draw:"

    @cached_property
    def _embed(self) -> list[bytes]:
        base = self.name.encode()
        return [blake2b(base + b"embed:%d" % i, digest_size=ROW_BYTES).digest() for i in range(VOCABULARY)]

    def fresh(self, layers: LayerRange) -> Digests:
        """Return an empty state for a session that will run ``layers``."""
        return Digests([bytearray() for _ in range(len(layers))])

    def rows_in(self, layers: LayerRange, rows: bytes, n: int) -> list[bytes]:
        """Decode ``n`` input rows into hidden states, embedding token ids if the range starts at layer 0. Raises BadTensor."""
        size = ID_BYTES if layers.start == 0 else ROW_BYTES
        if len(rows) != n * size:
            raise BadTensor(f"{len(rows)} bytes are not {n} rows of {size} bytes for layers {layers}")
        if layers.start:
            return [rows[i : i + ROW_BYTES] for i in range(0, len(rows), ROW_BYTES)]
        ids = struct.unpack(f"<{n}i", rows)
        if ids and not 0 <= min(ids) <= max(ids) < VOCABULARY:
            raise BadTensor(f"a token id outside 0..{VOCABULARY - 1}")
        return [self._embed[i] for i in ids]

    def extend(self, state: Digests, layers: LayerRange, rows: list[bytes]) -> None:
        """Run the hidden states ``rows`` through ``layers`` as the session's next tokens, and append the outputs to its log."""
        steps = list(zip(self._layer[layers.start : layers.end], state.kv, strict=True))
        for row in rows:
            position = struct.pack("<i", len(state.log))
            residual = row
            for layer, digests in steps:
                hasher = layer.copy()
                hasher.update(position + digests[-ROW_BYTES:] + residual)
                both = hasher.digest()
                digests.extend(both[:ROW_BYTES])
                residual = both[ROW_BYTES:]
            state.log.append(residual)

    def choice(self, row: bytes, position: int, sampling: Sampling, history: tuple[int, ...] = ()) -> Choice:
        """Sample the token for ``position`` from the last hidden state ``row``.

        With penalties, the earlier ids affect the result, as in a real model.
        """
        counted = sampling.counted(history)
        seen = struct.pack(f"<{len(counted)}i", *counted) if sampling.needs_history else b""
        digest = blake2b(self._head + row + seen, digest_size=16).digest()
        greedy = FIRST_ID + int.from_bytes(digest[:4]) % RANKS
        token = greedy
        if sampling.temperature > 0.0:
            key = struct.pack("<qq", sampling.seed & 0x7FFF_FFFF_FFFF_FFFF, position)
            noise = blake2b(self._draw + digest + key, digest_size=8).digest()
            token = ranked(greedy, sample_rank(sampling, noise))
        logit = 8.0 + digest[4] / 16.0
        if sampling.logprobs is None:
            return Choice(position, token, greedy, logit)
        wanted = min(sampling.logprobs, MAX_TOP_LOGPROBS)
        top = tuple((ranked(greedy, rank), logprob(rank)) for rank in range(wanted))
        return Choice(position, token, greedy, logit, logprob((token - greedy) % RANKS), top)


def reference(
    prompt: tuple[int, ...], n: int, num_layers: int, seed: int = 0, *, sampling: Sampling | None = None
) -> list[int]:
    """Return the ``n`` expected response tokens for ``prompt``, computed in a single stage, one step per token."""
    return list(_reference(tuple(prompt), n, num_layers, seed, sampling or Sampling()))


@lru_cache(maxsize=256)
def _reference(prompt: tuple[int, ...], n: int, num_layers: int, seed: int, draw: Sampling) -> tuple[int, ...]:
    model = HashArithmetic(num_layers, seed)
    layers = LayerRange(0, num_layers)
    state = model.fresh(layers)
    ids, tokens = list(prompt), list[int]()
    for _ in range(n):
        fresh = ids[len(state) :]
        model.extend(state, layers, model.rows_in(layers, struct.pack(f"<{len(fresh)}i", *fresh), len(fresh)))
        history = tuple(ids if draw.penalty_window else tokens)
        tokens.append(model.choice(state.log[-1], len(ids), draw, history).token)
        ids.append(tokens[-1])
    return tuple(tokens)
