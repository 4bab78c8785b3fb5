"""Computes sessions in one batch, and compares their states."""

from __future__ import annotations

import random

import torch

from meshd.inference.torch_engine.kv import PackedState
from tests.inference.stage.chain import Chain, Session, Share


def together(
    chain: Chain, sessions: list[Session], texts: list[torch.Tensor], rng: random.Random
) -> list[torch.Tensor]:
    """All sessions at once, in random chunks; decode rows, drafts and prompts mixed."""
    parts: list[list[torch.Tensor]] = [[] for _ in sessions]
    done = [0] * len(sessions)
    while any(at < len(ids) for at, ids in zip(done, texts, strict=True)):
        open_ones = [i for i, ids in enumerate(texts) if done[i] < len(ids)]
        chosen = rng.sample(open_ones, rng.randint(1, len(open_ones)))
        sizes = {i: min(rng.choice([1, 3, 17, 40]), len(texts[i]) - done[i]) for i in chosen}
        shares = [Share(sessions[i], done[i], texts[i][done[i] : done[i] + sizes[i]]) for i in chosen]
        for i, rows in zip(chosen, chain.step(*shares), strict=True):
            parts[i].append(rows)
            done[i] += sizes[i]
    return [torch.cat(rows) for rows in parts]


def assert_same_state(one: Session, two: Session) -> None:
    for a, b in zip(one.states, two.states, strict=True):
        assert isinstance(a, PackedState)
        assert isinstance(b, PackedState)
        assert a.have == b.have
        for x, y in zip(a.buffers, b.buffers, strict=True):
            assert x is not None
            assert y is not None
            assert torch.equal(x[:, :, : a.have], y[:, :, : a.have])
        if a.logs:
            assert torch.equal(a.boundary(0, a.have), b.boundary(0, b.have))
