"""Refuses each of a node's reservations in turn, with the real helper processes."""

import base64
import json

import pytest
import trio

from meshd import memory_ledger
from meshd.api.attachments.pdf_service import PdfService
from meshd.api.http.budget import MemoryBudget
from meshd.background import BackgroundScheduler
from meshd.config import Config
from meshd.errors import MeshdError, ModelRefused
from meshd.hosting import model
from meshd.inference.text.client import GrammarCompiler
from meshd.inference.text.grammar import AnswerGrammar, Subgrammar
from meshd.memory_ledger import LEDGER, MemoryLedger
from meshd.models.trial_launcher import TrialJob, run_trial
from meshd.vocabulary import MB
from tests.api.attachments.pdfs import pdf

WORKS = ("pdf", "grammar", "pull", "trial run", "body")
GRAMMAR = AnswerGrammar("start: @part0", (Subgrammar("regex", "a+", "response_format"),))


class RefusingLedger(MemoryLedger):
    """A ledger that lacks the memory for its ``number``-th reservation, the first ``times`` that it is asked."""

    def __init__(self, number, times):
        super().__init__()
        self._number = number
        self._asked = 0
        self.times = times

    async def wait_for(self, need):
        self._asked += 1
        await super().wait_for(need)

    def take_buffer(self, what, size_bytes):
        self._asked += 1
        super().take_buffer(what, size_bytes)

    def fits(self, _need):
        is_refused = self._asked == self._number + 1 and self.times > 0
        self.times -= is_refused
        return not is_refused

    async def run(self):
        while True:
            await self.wanted.wait()
            self.measured(0)


async def errors_of_all(folder, ledger):
    """Do each of the `WORKS`, and return the errors that mention memory."""

    async def pull():
        with pytest.raises(ModelRefused):
            await model.fetch(str(folder / "missing.gguf"), Config(state_dir=folder), print)

    async def hold_body():
        with budget.share("", 20 * MB):
            await trio.lowlevel.checkpoint()

    LEDGER.set(ledger)
    budget = MemoryBudget(100 * MB, "memory")
    background = BackgroundScheduler()
    document = json.dumps({"data": base64.b64encode(pdf("a page")).decode()}).encode()
    errors = {}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ledger.run)
        compiler = GrammarCompiler(nursery, print)
        works = (
            lambda: PdfService().answer("", document, 60),
            lambda: compiler.grammar(GRAMMAR),
            pull,
            lambda: run_trial(TrialJob(folder), background, print),
            hold_body,
        )
        for name, work in zip(WORKS, works, strict=True):
            try:
                await work()
            except (MeshdError, OSError) as error:
                errors[name] = str(error)
        await compiler.aclose()
        nursery.cancel_scope.cancel()
    assert (ledger.granted, ledger.waiting, budget.used, background.policy.turns) == ([], [], 0, [])
    return errors


@pytest.mark.slow
@pytest.mark.parametrize("is_lasting", [False, True])
@pytest.mark.parametrize("name", WORKS)
def test_each_refused_reservation_waits_or_fails_clearly_and_leaks_nothing(tmp_path, monkeypatch, name, is_lasting):
    if is_lasting:
        monkeypatch.setattr(memory_ledger, "WAIT_S", 0.05)
    ledger = RefusingLedger(WORKS.index(name), float("inf") if is_lasting else 1)
    errors = trio.run(errors_of_all, tmp_path, ledger)
    assert list(errors) == ([name] if is_lasting or name == "body" else [])
    assert all("this device is out of memory: " in text for text in errors.values())
    assert is_lasting or not ledger.times
