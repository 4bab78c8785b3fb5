"""An `ApiNode` made of what a test gives it."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

from meshd.api.metrics.collector import scrape
from meshd.api.metrics.instruments import Instruments
from meshd.api.node import Forwarder
from meshd.chain.request import Chain
from meshd.directory import Directory
from meshd.eventlog import EventLog
from meshd.hosting.hosted_model import NodeFacts
from meshd.hosting.room_list.readiness import StartWait
from meshd.hosting.wakeup import Wakeup
from meshd.inference.engine import Engine
from meshd.inference.images import Vision
from meshd.inference.text.text import Text
from meshd.vocabulary import ModelSpec


@dataclass(frozen=True, slots=True, kw_only=True)
class FakeNode:
    chain: Chain
    directory: Callable[[], Directory]
    facts: Callable[[], NodeFacts]
    text: Callable[[], Text | None] = lambda: None
    spec: Callable[[], ModelSpec | None] = lambda: None
    embedder: Callable[[], Any] = lambda: None
    embeddings: Any = None
    engine: Callable[[], Engine | None] = lambda: None
    routing: Callable[[str | None], Mapping[str, Any]] = lambda _model: {"config": {}, "models": {}}
    events: EventLog
    metrics: Any = lambda: scrape(Instruments())
    drain: Callable[[], Awaitable[None]]
    resume: Callable[[], Awaitable[None]]
    pass_on: Forwarder | None = None
    seems_partitioned: Callable[[], bool] = lambda: False
    vision: Vision | None = None
    news: Wakeup = field(default_factory=Wakeup)
    sticky: bool = True
    rng: random.Random = field(default_factory=random.SystemRandom)

    @property
    def name(self):
        return spec.name if (spec := self.spec()) else ""

    def models(self):
        return [self]

    def start_wait(self):
        return StartWait(self, self.news)

    def using(self, keep_s, deadline_s):
        return nullcontext()
