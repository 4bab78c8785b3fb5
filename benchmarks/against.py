"""This checkout against an earlier commit (``AGAINST``, default: the released one), in one run.

It measures what `hop_cost` does with TLS: a token's time beyond compute over 1, 2 and 3 stages. Streams alternate between the
two versions.
"""

import os
import statistics
import tempfile
from contextlib import ExitStack
from pathlib import Path

from benchmarks import Recorder
from benchmarks.hop_cost import LAYERS, PROMPT, STAGES, TOKENS, new_mesh_key, start_stages, stream
from meshd.cli.local_room import LocalRoom
from tests.released.checkout import RELEASED, ROOT, code_from, export

ROUNDS = 30


def run() -> None:
    recorder, commit = Recorder("against"), os.environ.get("AGAINST", RELEASED)
    with tempfile.TemporaryDirectory() as folder:
        versions, key = (export(commit, Path(folder)), ROOT), new_mesh_key(Path(folder))
        for stages in STAGES:
            before, now = _gaps_ms(versions, key, stages)
            recorder.row(against=commit, stages=stages, before_ms=before, now_ms=now, ratio=now / before)


def _gaps_ms(versions, key, stages):
    with ExitStack() as stack:
        rooms = [stack.enter_context(LocalRoom(f"hash:{LAYERS},step_ms=0", common=key)) for _ in versions]
        for room, version in zip(rooms, versions, strict=True):
            with code_from(version):
                start_stages(room, stages)
            room.wait()
        rounds = [[stream(room, TOKENS, prompt=PROMPT) for room in rooms] for _ in range(ROUNDS)]
    return [
        statistics.median(statistics.mean(one.gaps_ms) - one.compute_ms for one in streams)
        for streams in zip(*rounds, strict=True)
    ]


if __name__ == "__main__":
    run()
