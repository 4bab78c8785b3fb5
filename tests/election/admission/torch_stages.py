"""Torch stages for probes, honest ones and such with another revision's weights."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from meshd.inference.torch_engine.arrays import ArrayStage
from meshd.inference.torch_engine.stage import TorchStage
from meshd.vocabulary import LayerRange


def stage_of(folder: Path, dtype: str = "auto", *, threads: int = 2, prepack: str = "off", **more: Any) -> ArrayStage:
    """A stage of the whole model, or of ``layers``."""
    layers = more.pop("layers", None) or LayerRange(0, 30)
    return ArrayStage(TorchStage(folder, layers, dtype=dtype, threads=threads, prepack=prepack, **more))


def spoil(stage: ArrayStage, at: int, share: float, seed: int = 1) -> None:
    """Make layer ``at`` another revision's: each weight moved by ``share`` of its tensor's spread. The stage must be one in fp32:
    in bf16 some processors' drop-ins have weights of their own."""
    generator = torch.Generator().manual_seed(seed)
    for parameter in stage._stage._skeleton.layers[at - stage.layers.start].parameters():
        noise = torch.randn(parameter.shape, generator=generator) * parameter.float().std() * share
        parameter.data = (parameter.detach().float() + noise).to(parameter.dtype)
