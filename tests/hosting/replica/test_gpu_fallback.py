"""What follows when layers fail on their GPU."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from meshd.errors import DoesNotFit, EngineFailed, ModelRefused, UsageError
from meshd.hosting.replica.gpu_fallback import MAX_OOM_RETRIES, REPEATED_FAILURE_WINDOW_S, GpuFallback
from meshd.hosting.replica.placement import Placement
from meshd.models.sizes.offload import GpuLimit
from meshd.vocabulary import LayerRange

ALL = LayerRange(0, 4)


class Node:
    """Has the GPUs a and b, and unless it is ``explicit`` the processor. ``errors`` are those of a load on each.
    It takes the ``most`` of them at a time."""

    def __init__(self, *, explicit=False, most=1, **errors):
        self.errors = errors
        self.moves = []
        self.occupied_mb = {}
        self._explicit = explicit
        self._most = most
        first = Placement(1, "cuda", self._gpus({}))
        self.fallback = GpuFallback(
            first,
            loader_for=self._loader,
            place=self._place,
            on_move=self.moves.append,
            occupied_mb=self.occupied_mb.copy,
        )

    def _gpus(self, faults):
        return tuple(GpuLimit(name, 1600) for name in "ab" if name not in faults)[: self._most]

    async def _place(self, faults):
        if self._explicit and not self._gpus(faults):
            raise UsageError(f"--device cuda: {faults}")
        return Placement(1, gpus=self._gpus(faults), warning=str(faults))

    def _loader(self, placement):
        async def load(*_):
            for name in [gpu.name for gpu in placement.gpus] or ["cpu"]:
                if error := self.errors.get(name):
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


@pytest.mark.parametrize(("broken", "left"), [("", "a and b"), ("a", "b"), ("b", "a"), ("ab", "cpu")])
def test_of_two_gpus_only_a_broken_one_is_left_out(broken, left):
    node = Node(most=2, **dict.fromkeys(broken, EngineFailed("aborted")))
    assert trio.run(node.load) == left
    assert not broken or node.moves[-1].warning == str(dict.fromkeys(broken, "failed: aborted"))


def test_an_engine_that_dies_for_lack_of_a_gpus_memory_gets_less_of_it_a_few_times():
    async def main():
        node = Node()
        node.fallback.lost("ended by a signal: Killed (out of memory?)")
        assert not node.moves
        node.fallback.lost("CUDA error: out of memory")
        assert await node.load() == "a"
        assert "1200 MB of a, because the GPU ran out of memory" in node.moves[0].warning
        node.errors["a"] = EngineFailed("vk::Device::allocateMemory: ErrorOutOfDeviceMemory")
        assert await node.load() == "b"
        assert [move.gpu for move in node.moves] == [*"a" * MAX_OOM_RETRIES, "b"]

    trio.run(main)


@pytest.mark.parametrize(
    "reason",
    [
        "error: Insufficient Memory (IOAF code 8)",
        "CUDA error: the resource allocation failed",
        "ROCm error: CUBLAS_STATUS_ALLOC_FAILED",
        "vk::Queue::submit: ErrorOutOfHostMemory",
        "UR_RESULT_ERROR_OUT_OF_DEVICE_MEMORY",
    ],
)
def test_each_driver_has_its_own_words_for_a_lack_of_memory(reason):
    node = Node()
    node.fallback.lost(reason)
    assert node.moves[0].gpus == (GpuLimit("a", 1200),)


def test_a_model_far_below_its_limit_gets_less_than_it_had():
    node = Node()
    node.occupied_mb["a"] = 400
    node.fallback.lost("out of memory")
    assert node.moves[0].gpus == (GpuLimit("a", 300),)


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
        for pause_s in (0, REPEATED_FAILURE_WINDOW_S + 1, 5, 5, 5, 5, 5):
            await trio.sleep(pause_s)
            node.fallback.lost("it died")
            devices.append(await node.load())
        assert "failed twice while it computed: it died" in node.moves[0].warning
        return devices

    assert trio.run(main, clock=MockClock(autojump_threshold=0)) == ["a", "a", "b", "b", "cpu", "cpu", "cpu"]


@pytest.mark.parametrize(
    "reason",
    [
        "ended by a signal: Aborted:   what():  vk::Queue::submit: ErrorDeviceLost",
        "llama.cpp did not compute on the GPU: ggml_vulkan: device lost on Vulkan0",
        "CUDA error: the launch timed out and was terminated",
    ],
)
def test_a_lost_device_gets_smaller_batches_before_it_is_given_up(reason):
    async def main():
        node = Node()
        for _ in range(3):
            node.fallback.lost(reason)
            await node.load()
        assert [(move.gpu, move.gpus[0].resets) for move in node.moves] == [("a", 1), ("a", 2), ("b", 0)]
        assert "smaller batches" in node.moves[0].warning

    trio.run(main)
