"""The rehearsal model, which needs no weights and knows every right answer (`reference`).

`arithmetic` and `ranks` define its tokens. `stage` and `sampler` offer them to the loop that every engine has. `worker` runs that
loop without a process, and `engine` paces it within the daemon. Nothing here imports numpy.
"""

from meshd.inference.hash_engine.arithmetic import reference

__all__ = ["reference"]
