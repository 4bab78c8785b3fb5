"""What a worker is told to compute: the identity that the room knows, not what a flag or the model's config says."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.config import Config
from meshd.directory import Directory, Member, Roster
from meshd.hosting.replica.load_stage import LoadingLog, StageLoader, inner_boundaries
from meshd.hosting.replica.placement import Placement
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.storage.store import LocalModel
from meshd.vocabulary import Advert, LayerRange, Loading, ModelSpec, NodeId, NodeStatus, Offer

ME = NodeId("f" * 32)


class Present:
    """Weights that are all here."""

    async def ensure(self, *_: object) -> None:
        pass


@pytest.mark.parametrize(("identity", "flag"), [("int8", "auto"), ("bf16", "auto"), ("bf16", "int8"), ("fp32", "fp32")])
def test_the_worker_computes_what_the_digest_promises(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, identity: str, flag: str
) -> None:
    """A room of `m@int8` may be joined by its name or by its digest, without `--dtype`; a `--dtype` changes no room."""
    told: list[WorkerOptions] = []

    async def spawn(*_: object, options: WorkerOptions, **_more: Any) -> None:
        told.append(options)

    monkeypatch.setattr(WorkerEngine, "spawn", spawn)
    spec = ModelSpec("m", "d", identity, 4, 64, 97, (1,) * 4, 1, 1, False, 1, 256)

    async def load() -> None:
        async with trio.open_nursery() as nursery:
            loader = StageLoader(
                Config(dtype=flag),
                LocalModel(spec, tmp_path),
                Placement(1000),
                nursery,
                weights=Present(),  # type: ignore[arg-type]  # all of it that is asked here
                integrity=AsyncMock(),
                roster=Roster(ME),
                kv_bytes=AsyncMock(return_value=1 << 20),
                kv=Mock(),
            )
            await loader(LayerRange(0, 2), 1, lambda _what, _share: None)

    trio.run(load)
    assert [options.dtype for options in told] == [identity]


def test_layers_are_cut_where_other_nodes_ranges_begin_and_end() -> None:
    def member(number: int, held: LayerRange | None, *, digest: str = "d", taking: LayerRange | None = None) -> Member:
        loading = Loading(taking, "claimed", 0.0) if taking else None
        advert = Advert(
            NodeId(f"{number:032x}"), "n", 1, 1, (), offers=(Offer(digest=digest, layers=held, loading=loading),)
        )
        return Member(advert, NodeStatus.ALIVE)

    room = Directory(ME).replace(
        [
            member(1, LayerRange(0, 15)),
            member(2, None, taking=LayerRange(15, 22)),
            member(3, LayerRange(9, 30), digest="another"),
            *(member(number, LayerRange(number, 30)) for number in range(24, 29)),
        ]
    )
    cuts = inner_boundaries(room, "d", LayerRange(0, 30))
    assert len(cuts) == 3
    assert 15 in cuts
    assert 9 not in cuts
    assert inner_boundaries(room, "d", LayerRange(0, 15)) == ()


def test_a_context_only_ever_shortens_the_models() -> None:
    served = LocalModel(ModelSpec("m", "d", "bf16", 4, 64, 97, (1,) * 4, 1, 1, False, 1, 256))
    assert [served.within(n).spec.context for n in (None, 100, 256, 1000)] == [256, 100, 256, 256]


def test_a_long_load_logs_a_line_now_and_then():
    progress = LoadingLog(log := Mock())
    for second in range(12):
        progress.note(Loading(layers=LayerRange(0, 4), stage="fetching", progress=second / 20), second)
    progress.note(None, 12)
    progress.note(Loading(layers=LayerRange(4, 8), stage="loading", progress=0.0), 99)
    lines = [call.kwargs["text"] for call in log.emit.call_args_list]
    assert lines == ["layers 0..4: fetching, 25 %", "layers 0..4: fetching, 50 %"]
