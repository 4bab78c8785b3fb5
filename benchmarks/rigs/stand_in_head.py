"""Makes a model's random draft head as good as a trained one. A script replaces its draft tokens, and may set their cost."""

import json
import os
import random
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import numpy as np
from msgspec import structs

from meshd.inference.llama_engine import draft_head
from meshd.inference.llama_engine.head_context import PackedHeadContext

_SCRIPT = "STAND_IN_SCRIPT"
_AT_START = f"""import sys
if "meshd.inference.llama_engine" in sys.orig_argv:
    from {__name__} import replace_guesses
    replace_guesses()
"""


class StandIn:
    """The script of the heads on those nodes that start ``within``."""

    def __init__(self, folder):
        (folder / "sitecustomize.py").write_text(_AT_START)
        self._script = folder / "script.json"
        self._random = random.Random(1)
        self.stand_back()
        path = os.pathsep.join(map(str, (folder, Path(__file__).parents[2])))
        self.within = ["env", f"PYTHONPATH={path}", f"{_SCRIPT}={self._script}"]

    def expect(self, prompt, answer, right, cpu_ms=None):
        """Have the share ``right`` of the ``answer`` guessed, at other places each time.

        With ``cpu_ms``, the head computes nothing, and spins that long for each draft token.
        """
        wrong = set(self._random.sample(range(1, len(answer)), round((1 - right) * (len(answer) - 1))))
        tokens = [*prompt, *(token ^ (at in wrong) for at, token in enumerate(answer))]
        self._script.write_text(json.dumps({"tokens": tokens, "cpu_ms": cpu_ms}))

    def stand_back(self):
        """Let the head draft by itself."""
        self.expect([], [], 1.0)


@contextmanager
def stand_in():
    with tempfile.TemporaryDirectory() as folder:
        yield StandIn(Path(folder))


def replace_guesses():
    """Call this in an engine's process."""
    draw, run = draft_head.draw, PackedHeadContext.run

    def read(key):
        return json.loads(Path(os.environ[_SCRIPT]).read_text())[key]

    def spinning(context, *arguments):
        began = time.thread_time()
        if (cpu_ms := read("cpu_ms")) is None:
            return run(context, *arguments)
        logits = -np.arange(context._vocabulary, dtype=np.float32)  # Equal logits would be slow to sample.
        while time.thread_time() < began + cpu_ms / 1000:
            pass
        return logits[None], np.zeros(context.width, np.float32)

    def scripted(logits, position, *rest):
        (guess,) = draw(logits, position, *rest)
        script = read("tokens")
        return [structs.replace(guess, token=script[position]) if position < len(script) else guess]

    draft_head.draw, PackedHeadContext.run = scripted, spinning
