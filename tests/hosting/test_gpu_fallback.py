"""What follows when layers fail on their GPU."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshd.errors import DoesNotFit, EngineFailed, ModelRefused, UsageError
from meshd.hosting.gpu_fallback import REPEATED_S, GpuFallback
from meshd.hosting.placement import Placement
from meshd.vocabulary import LayerRange

ALL = LayerRange(0, 4)


class Node:
    """Has the GPUs a and b, and unless it is ``explicit`` the processor. ``errors`` are those of a load on each."""

    def __init__(self, *, explicit=False, **errors):
        self.errors = errors
        self.moves = []
        self._explicit = explicit
        self.fallback = GpuFallback(
            Placement(1, "cuda", "a"), loader_for=self._loader, place=self._place, on_move=self.moves.append
        )

    async def _place(self, faults):
        gpu = next((name for name in "ab" if name not in faults), "")
        if self._explicit and not gpu:
            raise UsageError(f"--device cuda: {faults}")
        return Placement(1, gpu=gpu, warning=str(faults))

    def _loader(self, placement):
        async def load(*_):
            if error := self.errors.get(placement.gpu or "cpu"):
                raise error
            return SimpleNamespace(device=placement.gpu or "cpu")

        return load

    async def load(self):
        return (await self.fallback(ALL, 1, lambda *_: None)).device


def test_a_failed_load_moves_on_to_the_next_gpu_and_then_to_the_processor():
    node = Node(a=EngineFailed("aborted"), b=EngineFailed("wrong"))
    assert [trio.run(node.load) for _ in range(2)] == ["cpu", "cpu"]
    assert [move.gpu for move in node.moves] == ["b", ""]
    assert node.moves[-1].warning == str({"a": "failed: aborted", "b": "failed: wrong"})


def test_missing_weights_are_not_held_against_the_gpu():
    node = Node(a=ModelRefused("no neighbour has them"))
    with pytest.raises(ModelRefused):
        trio.run(node.load)
    assert not node.moves


@pytest.mark.parametrize(("error", "said"), [(EngineFailed("too"), "^too$"), (DoesNotFit("short"), "short; .*aborted")])
def test_a_failure_of_the_processor_ends_the_load(error, said):
    with pytest.raises(type(error), match=said):
        trio.run(Node(a=EngineFailed("aborted"), b=EngineFailed("aborted"), cpu=error).load)


def test_an_explicit_device_is_tried_again_and_never_replaced_by_the_processor():
    node = Node(explicit=True, a=EngineFailed("aborted"), b=EngineFailed("busy"))
    with pytest.raises(EngineFailed, match=r"--device cuda: .*busy"):
        trio.run(node.load)
    del node.errors["b"]
    assert trio.run(node.load) == "b"


def test_a_gpu_is_given_up_after_two_losses_in_a_short_time():
    async def main():
        node, devices = Node(), []
        for pause_s in (0, REPEATED_S + 1, 5, 5, 5, 5, 5):
            await trio.sleep(pause_s)
            node.fallback.lost("it died")
            devices.append(await node.load())
        assert "failed twice while it computed: it died" in node.moves[0].warning
        return devices

    assert trio.run(main, clock=MockClock(autojump_threshold=0)) == ["a", "a", "b", "b", "cpu", "cpu", "cpu"]
