"""Sends probes, which are test prompts that verify a peer's outputs, and records the results in the `VerdictBook`.

The prober wakes as soon as the room changes, and the `qspec` module evaluates the responses. A probe that could not run
(no link, a busy or restarting node, a timeout) gives no verdict. Until reference outputs are available, peers are shown
as "not yet probed", with the reason.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from random import Random
from typing import Any, Final

import trio

from meshd.directory import Directory, Member
from meshd.election.admission.book import Subject, VerdictBook, subject_of
from meshd.election.admission.messages import ProbeAnswer, ProbeRequest
from meshd.election.admission.qspec import Case, Expected, Judgement, PromptOutcome, judge, probe_compute_s
from meshd.errors import BadFrame, BadTensor, MeshdError
from meshd.inference.tolerance import gate_with
from meshd.links.interface import Links
from meshd.links.rpc import ask_peer
from meshd.models.dtypes import wire_dtype
from meshd.vocabulary import NodeId

_log = logging.getLogger(__name__)

PROBE_TIMEOUT_S: Final = 4.0
"""A peer has this long to respond to a correctness test, plus the compute time estimated from its advertised speed."""

# While this node has no model, the prober checks for one at this interval.
_RETRY_S: Final = 1.0
# A probe's timeout includes the time to send it at this rate, which assumes Wi-Fi that several probes share. For models
# with the largest hidden size, a probe is several megabytes.
_SLOW_BYTES_PER_S: Final = 512 << 10

ExpectationSource = Callable[[str], Awaitable[Expected]]
"""Returns the reference outputs for a model digest. Raises MeshdError if there are none."""

OnEvent = Callable[[str, Mapping[str, Any]], None]


class Prober:
    """Verifies peers by sending them test prompts (probes).

    Run it in a nursery, and call `wake` when the room changes. ``on_verdict`` is called whenever a peer's result is
    updated.
    """

    def __init__(
        self,
        book: VerdictBook,
        links: Links,
        *,
        directory: Callable[[], Directory],
        digest: Callable[[], str],
        expectations: ExpectationSource,
        rng: Random,
        on_verdict: Callable[[], None],
        on_event: OnEvent,
    ) -> None:
        """Set up a prober. ``digest`` returns the digest of this node's model, or an empty string if it has none yet."""
        self._book = book
        self._links = links
        self._directory = directory
        self._digest = digest
        self._expectations = expectations
        self._rng = rng
        self._on_verdict = on_verdict
        self._on_event = on_event
        self._wakeup = trio.Event()
        self.counters = {"probes_passed": 0, "probes_failed": 0, "probes_missed": 0, "quarantined": 0}

    def wake(self) -> None:
        """Check again which peers need to be tested, because the room's members may have changed."""
        self._wakeup.set()

    def quarantine(self, node: NodeId, reason: str) -> None:
        """Stop traffic to a node that computed a wrong result, until it passes a probe again."""
        member = self._directory().get(node)
        subject = subject_of(member.advert) if member is not None else None
        if subject is not None and self._book.quarantine(subject, reason, trio.current_time()):
            self.counters["quarantined"] += 1
            self._log_verdict("quarantine", subject, reason)
            self.wake()

    async def doubt(self, node: NodeId) -> None:
        """Retest an admitted node immediately, and quarantine it if it fails. Nothing happens if the test cannot be run."""
        member = self._directory().get(node)
        subject = subject_of(member.advert) if member is not None else None
        if member is None or subject is None:
            return
        try:
            verdict = await self._examine(subject, member, await self._expectations(subject.digest))
        except (BadFrame, BadTensor) as error:
            verdict = Judgement(False, error.message)
        except MeshdError:
            return
        if not verdict.passed:
            self.quarantine(node, verdict.reason)

    async def run(self) -> None:
        """Send probes to unverified peers as they become due, until cancelled."""
        async with trio.open_nursery() as probes:  # `VerdictBook` limits the number of concurrent probes.
            while True:
                self._wakeup = trio.Event()
                now = trio.current_time()
                peers = self._directory().peers
                absent = (m.advert for m in peers if m.may_return and not m.is_here)
                if self._book.observe((m.advert for m in peers if _present(m)), now, absent):
                    self._on_verdict()
                digest = self._digest()
                subject = self._book.next_probe(digest, now) if digest else None
                if subject is not None:
                    probes.start_soon(self._probe, subject)
                    continue
                deadline = self._book.deadline(digest) if digest else trio.current_time() + _RETRY_S
                with trio.move_on_at(deadline):
                    await self._wakeup.wait()

    async def _probe(self, subject: Subject) -> None:
        await self._probe_and_record(subject)
        self.wake()  # The next probe can start now.

    async def _probe_and_record(self, subject: Subject) -> None:
        member = self._directory().get(subject.node_id)
        if member is None or subject_of(member.advert) != subject:
            return  # The peer has just left or changed its engine. `VerdictBook.observe` will drop the probe.
        try:
            expected = await self._expectations(subject.digest)
        except MeshdError as error:
            self._missed(subject, error.message)
            return
        except Exception as error:  # noqa: BLE001 # A disk error, for example, must not crash the node.
            self._failed(subject, error)
            return
        try:
            verdict = await self._examine(subject, member, expected)
        except (BadFrame, BadTensor) as error:  # A malformed response fails the probe.
            verdict = Judgement(False, error.message)
        except MeshdError as error:
            self._missed(subject, error.message)
            return
        except Exception as error:  # noqa: BLE001  # An error while probing a peer must not crash the node.
            self._failed(subject, error)
            return
        if verdict.passed:
            if self._book.passed(subject):
                self.counters["probes_passed"] += 1
                self._log_verdict(
                    "admit", subject, f"computes correctly (within {verdict.error:.1%} of the reference outputs)"
                )
        elif self._book.failed(subject, verdict.reason, trio.current_time()):
            self.counters["probes_failed"] += 1
            self._log_verdict("quarantine", subject, verdict.reason)

    async def _examine(self, subject: Subject, member: Member, expected: Expected) -> Judgement:
        """Send test prompts to a peer, and compare its outputs with the reference. Raises MeshdError if it does not respond."""
        dtype, limit_s = member.advert.offer.dtype, _limit_s(member)
        cases = await trio.to_thread.run_sync(expected.cases, subject.layers, dtype, self._rng)
        limit_s += sum(len(case.rows) for case in cases) // _SLOW_BYTES_PER_S
        with trio.move_on_after(limit_s):
            answer = await self._ask(subject, cases)
            return await trio.to_thread.run_sync(
                evaluate_probe, answer, cases, expected, dtype, member.advert.offer.kv_type
            )
        raise MeshdError(f"no answer to a probe within {limit_s:.1f} s")

    async def _ask(self, subject: Subject, cases: list[Case]) -> ProbeAnswer:
        message = await ask_peer(self._links, subject.node_id, request_for(subject, cases).message(), half_close=True)
        if message is None:
            raise MeshdError("the node ended a probe without an answer")
        answer = ProbeAnswer.read_untrusted(message)
        if (answer.digest, answer.generation, answer.layers) != (subject.digest, subject.generation, subject.layers):
            raise MeshdError("the response came from a different engine than the one probed")
        return answer

    def _missed(self, subject: Subject, reason: str) -> None:
        if self._book.unavailable(subject, reason, trio.current_time()):
            self.counters["probes_missed"] += 1
            self._on_verdict()

    def _failed(self, subject: Subject, error: Exception) -> None:
        """Log an unexpected error with its traceback."""
        _log.error("a probe of %s failed", subject.node_id, exc_info=error)
        self._missed(subject, "the probe could not be made")

    def _log_verdict(self, name: str, subject: Subject, reason: str) -> None:
        label = self._directory().label(subject.node_id)
        self._on_event(
            name,
            {
                "text": f"{label} {subject.layers}: {reason}",
                "peer": subject.node_id,
                "peer_name": label,
                "layers": subject.layers.json(),
                "reason": reason,
            },
        )
        self._on_verdict()


def request_for(subject: Subject, cases: list[Case]) -> ProbeRequest:
    """Build the message that asks the engine ``subject`` to run the test prompts in ``cases``."""
    return ProbeRequest(
        subject.digest,
        subject.generation,
        subject.layers,
        tuple(len(case.prompt.ids) for case in cases),
        b"".join(case.rows for case in cases),
    )


def evaluate_probe(answer: ProbeAnswer, cases: list[Case], expected: Expected, dtype: str, kv_type: str) -> Judgement:
    """Compare a probe response with the expected outputs of ``cases``, skipping the first (warm-up) case."""
    asked = cases[1:]
    if len(answer.rows) != len(asked):
        return Judgement(False, "the response covers the wrong number of prompts")
    if answer.layers.end == expected.num_layers and len(answer.greedy) != len(asked):
        return Judgement(False, "no greedy ids at the model's end")
    greedy = answer.greedy or ((),) * len(asked)
    papers = [
        PromptOutcome(case.prompt, got, case.want, ids)
        for case, got, ids in zip(asked, answer.rows, greedy, strict=True)
    ]
    gate = cases[0].gate if cases else None
    return judge(
        papers,
        hidden_size=expected.hidden_size,
        dtype=dtype,
        wire_dtype=wire_dtype(dtype),
        gate=gate and gate_with(gate, kv_type),
    )


def _present(member: Member) -> bool:
    return member.is_here and member.incompatible is None


def _limit_s(member: Member) -> float:
    layers = member.advert.offer.layers
    return PROBE_TIMEOUT_S + (
        probe_compute_s(layers, member.advert.capability.layer_ms_64) if layers is not None else 0.0
    )
