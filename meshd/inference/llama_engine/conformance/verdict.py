"""Runs the conformance check on a library, and tells an engine which features its own library supports.

The pinned library is not checked when an engine starts, because meshd's tests do that.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.inference.llama_engine import location
from meshd.inference.llama_engine.conformance.assumptions import ASSUMPTIONS, REMEDY, Assumption, Feature, lost_features
from meshd.inference.llama_engine.conformance.child import run_child
from meshd.inference.llama_engine.conformance.identity import unpinned_identity
from meshd.inference.llama_engine.kernels import build
from meshd.inference.passed_checks import PassedChecks

# The check takes about a second of a desktop's core, most of it for imports.
_TIMEOUT_S: Final = 120.0

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of a conformance check. ``refusal`` is one line, and is empty if the library is accepted."""

    failed: tuple[Assumption, ...] = ()
    refusal: str = ""
    version: str = ""

    @property
    def warnings(self) -> list[str]:
        """One line for each failed assumption, which says what is lost."""
        return [
            f"this llama.cpp fails the check of {each.subject}: {'; '.join(lost.value for lost in each.features)}"
            for each in self.failed
        ]


def check(folder: Path) -> Verdict:
    """Check every assumption on the library in ``folder``. The Python bindings must be installed. This call blocks.

    A failed check may have corrupted the child's memory, so a new child continues with the next one.
    """
    by_name = {assumption.name: assumption for assumption in ASSUMPTIONS}
    failed: list[Assumption] = []
    version = ""
    while True:
        child = run_child(folder, "conformance", *(each.name for each in failed), timeout_s=_TIMEOUT_S)
        version = child.values.get("version", version)
        if "finished" in child.values and not child.fault:
            return Verdict(tuple(failed), version=version)
        if child.timed_out:
            return Verdict(refusal=f"it hangs in the conformance check: {child.fault}")
        last = by_name.get(child.values.get("checking", ""), ASSUMPTIONS[0])
        if not last.features:
            refusal = f"it fails the check of {last.subject}: {child.fault or 'it ends the process'}"
            return Verdict(refusal=refusal, version=version)
        _log.debug("the check of %s has failed: %s", last.subject, child.fault)
        failed.append(last)


# The check's own child process puts its findings so far here, so that it does not start another check.
_assumed: list[Verdict] = []


def assume(failed: Iterable[Assumption]) -> None:
    """Make this process treat all assumptions but the ``failed`` ones as true, without checking them."""
    _assumed[:] = [Verdict(tuple(failed))]


def own_verdict() -> Verdict:
    """Return the verdict on this process's library. Raises ModelRefused if the library is refused."""
    verdict = _assumed[0] if _assumed else _remembered_verdict()
    if verdict.refusal:
        raise ModelRefused(f"the llama.cpp in {location.library_folder()} is refused, because {verdict.refusal}")
    return verdict


@functools.cache
def _remembered_verdict() -> Verdict:
    identity = unpinned_identity()
    if not identity:
        return Verdict()
    checks = PassedChecks(location.engines_folder())
    # Only kernels that are already compiled can be checked.
    key = "conformance", identity, [target.file for target in build.own_targets() if build.find(target)]
    failed_bits = checks.result_of(*key)
    if failed_bits is not None:
        return Verdict(tuple(each for bit, each in enumerate(ASSUMPTIONS) if failed_bits >> bit & 1))
    verdict = check(location.loading_folder())
    if not verdict.refusal:
        checks.add(*key, result=sum(1 << ASSUMPTIONS.index(each) for each in verdict.failed))
    return verdict


def supports(feature: Feature) -> bool:
    """Whether this process's library meets the assumptions that ``feature`` needs."""
    return feature not in lost_features(own_verdict().failed)


def supports_kernels() -> bool:
    """Whether the library works with meshd's kernels. It is checked again if they were compiled after its last check."""
    _remembered_verdict.cache_clear()
    return supports(Feature.KERNELS)


def require_feature(feature: Feature) -> None:
    """Raise ModelRefused unless this process's library supports ``feature``."""
    if not supports(feature):
        raise ModelRefused(f"with this llama.cpp, {feature.value}; {REMEDY}")
