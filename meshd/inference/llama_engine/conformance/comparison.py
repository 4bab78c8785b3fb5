"""Finds out whether this process's library computes and stores one model as the pinned library does.

Both libraries report the model's signature (`signature.py`) from a child process. If that is impossible, the library is
assumed to differ, which costs exactness claims and replication but never a wrong token. All calls block.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.inference.llama_engine import devices, location
from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.child import run_child
from meshd.inference.llama_engine.conformance.identity import identity_of, reference_folder, unpinned_identity
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.passed_checks import PassedChecks
from meshd.models.gguf.architectures import Survey

# A signature takes seconds. Confirming the shard boundaries of the largest models takes minutes.
_SIGNATURE_TIMEOUT_S: Final = 120.0
_CONFIRMATION_TIMEOUT_S: Final = 3600.0
_LOAD_PROGRESS_FRACTION: Final = 0.2  # The comparison counts for at most this fraction of a load.
_HASH_DIGITS: Final = 12  # A signature is two hashes of this length: one of the graph and one of the state format.
_NEW_ARCHITECTURE: Final = "unknown model architecture"
_NO_EXCHANGE: Final = "KV caches are not exchanged with nodes that use the pinned one"
_NOT_EXACT: Final = f"{_NO_EXCHANGE}, and a failover to them may change tokens"


@dataclass(frozen=True, slots=True)
class Deviation:
    """How a library differs from the pinned one for a model. Libraries that differ in the same way have equal values.

    ``graph`` is empty if it computes the same. ``state`` is empty if its saved caches also mean the same. Another graph
    always changes ``state`` too, because it may put other values into a cache of the same shape.
    """

    graph: str = ""
    state: str = ""
    warnings: tuple[str, ...] = ()


NO_DEVIATION: Final = Deviation()


class ModelComparison:
    """Compares libraries on the stored model in ``folder``. Results are cached in ``checks`` under its ``digest``."""

    def __init__(self, folder: Path, digest: str, checks: PassedChecks, progress: Callable[[float], None]) -> None:
        self._progress = progress
        self._began = time.monotonic()
        self._folder = folder
        self._digest = digest
        self._checks = checks

    def deviation(self, kv_type: str) -> Deviation:
        """Return how this process's library differs from the pinned one, with a KV cache of this type."""
        identity = unpinned_identity()
        if not identity:
            return NO_DEVIATION
        if not (supports(Feature.OWN_GRAPHS) and supports(Feature.MAPPED_WEIGHTS)):
            return _unknown(identity, identity, "its graphs cannot be inspected")
        pinned = reference_folder()
        if pinned is None and self._is_build_of_pin(identity):
            return NO_DEVIATION
        own, fault = self._signature(location.loading_folder(), identity, self._folder, kv_type)
        if not own:
            return _unknown(identity, identity, fault)
        return self._compare(own, pinned, kv_type)

    def _compare(self, own: str, pinned: Path | None, kv_type: str) -> Deviation:
        """Return how the signature ``own`` differs from that of the library in the folder ``pinned``."""
        graph = own[:_HASH_DIGITS]
        if pinned is None:
            return _unknown(graph, own, "it is not installed")
        wanted, fault = self._signature(pinned, identity_of(pinned), self._folder, kv_type)
        if wanted:
            return _difference(own, wanted)
        is_new = _NEW_ARCHITECTURE in fault  # No node with the pinned library can hold this model.
        return Deviation(graph, own) if is_new else _unknown(graph, own, fault)

    def confirm_sharding(self, survey: Survey | None, deviation: Deviation) -> None:
        """Raise ModelRefused if the model's shard boundaries or cache sizes are wrong for this process's library.

        They come from ``survey``, which any node's library may have made, or else from the table of architectures.
        """
        identity = unpinned_identity()
        author = survey.library if survey else ""
        has_same_graph = author == identity or not (author or deviation.graph)
        if has_same_graph or not supports(Feature.SURVEY):
            return
        check = "sharding", self._digest, identity, survey
        if self._checks.has(*check):
            return
        library = location.loading_folder()
        child = run_child(
            library, "survey", self._folder, "--confirm", timeout_s=_CONFIRMATION_TIMEOUT_S, waiting=self._waiting
        )
        if child.fault:
            raise ModelRefused(child.fault)
        self._checks.add(*check)

    def _waiting(self) -> None:
        """Report a little progress, so that the load does not count as stalled while a child works."""
        passed_s = time.monotonic() - self._began
        self._progress(_LOAD_PROGRESS_FRACTION * passed_s / (passed_s + _SIGNATURE_TIMEOUT_S))

    def _is_build_of_pin(self, identity: str) -> bool:
        """Whether the library is the user's own build of the pinned release, such as one in LLAMA_CPP_LIB_PATH.

        A library that was chosen with ``--llama`` is meant to differ, and the tiny Llama may not show where.
        """
        library = location.loading_folder()
        has_version = devices.library_version() == location.VERSION
        has_commit = devices.library_commit().startswith(location.COMMIT)
        if library == location.chosen_folder() or not (has_version and has_commit):
            return False
        signature, _ = self._signature(library, identity)
        return signature == location.SIGNATURE

    def _signature(self, library: Path, identity: str, *arguments: str | Path) -> tuple[str, str]:
        """Run `signature.py` with ``library``. Return its result and "", or else "" and the reason why there is none."""
        check = "signature", self._digest, identity, arguments
        if self._checks.has(*check, _NEW_ARCHITECTURE):
            return "", _NEW_ARCHITECTURE
        if (known := self._checks.result_of(*check)) is not None:
            return f"{known:0{2 * _HASH_DIGITS}x}", ""
        child = run_child(
            library, "conformance.signature", *arguments, timeout_s=_SIGNATURE_TIMEOUT_S, waiting=self._waiting
        )
        if signature := child.values.get("signature", ""):
            self._checks.add(*check, result=int(signature, 16))
        elif _NEW_ARCHITECTURE in child.fault:
            self._checks.add(*check, _NEW_ARCHITECTURE)
        return signature, child.fault


def _difference(own: str, pinned: str) -> Deviation:
    graph = own[:_HASH_DIGITS]
    if own == pinned:
        return NO_DEVIATION
    if pinned.startswith(graph):
        return Deviation("", own, (f"this llama.cpp saves the model's state in another format: {_NO_EXCHANGE}",))
    return Deviation(graph, own, (f"this llama.cpp computes the model with another graph: {_NOT_EXACT}",))


def _unknown(graph: str, state: str, reason: str) -> Deviation:
    return Deviation(graph, state, (f"this llama.cpp cannot be compared with the default ({reason}): {_NOT_EXACT}",))
