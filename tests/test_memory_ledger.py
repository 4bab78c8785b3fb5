"""Refuses each of a node's reservations in turn, with the real helper processes."""

import base64
import contextlib
import io
import json
from unittest.mock import MagicMock

import pytest
import trio
from PIL import Image
from trio.testing import wait_all_tasks_blocked

from meshd import memory_ledger
from meshd.api.attachments.pdf_service import PdfService
from meshd.api.http.budget import MemoryBudget
from meshd.background import BackgroundScheduler
from meshd.chain.vision.service import VisionService
from meshd.config import Config
from meshd.errors import MeshdError, ModelRefused
from meshd.hosting import model
from meshd.hosting.replica.load_stage import StageLoader
from meshd.hosting.replica.placement import Placement
from meshd.inference.text.client import GrammarCompiler, TextEngine
from meshd.inference.text.grammar import AnswerGrammar, Subgrammar
from meshd.memory_ledger import LEDGER, MemoryLedger, MemoryNeed
from meshd.models.hash_model import parse_hash_model
from meshd.models.storage.store import LocalModel
from meshd.models.trial_launcher import TrialJob, run_trial
from meshd.vocabulary import MB
from tests.api.attachments.pdfs import pdf
from tests.chain.replication.rooms import virtual
from tests.inference.text.tokenizers_on_disk import byte_level

WORKS = ("pdf", "grammar", "long text", "image", "projector", "load", "pull", "trial run", "body")
GRAMMAR = AnswerGrammar("start: @part0", (Subgrammar("regex", "a+", "response_format"),))


class RefusingLedger(MemoryLedger):
    """A ledger that lacks the memory for its ``number``-th reservation, the first ``times`` that it is asked."""

    def __init__(self, number, times):
        super().__init__()
        self._number = number
        self._asked = []
        self.times = times

    def fits(self, need):
        if need not in self._asked:
            self._asked.append(need)
        is_refused = self._asked.index(need) == self._number and self.times > 0
        self.times -= is_refused
        return not is_refused

    async def run(self):
        while True:
            await self.wanted.wait()
            self.measured(0)


async def decode_image():
    image = io.BytesIO()
    Image.new("RGB", (8, 8)).save(image, "PNG")
    vision = VisionService(*(MagicMock(),) * 3, served=MagicMock(), threads=1, keep_s=0, log_line=print)
    async with trio.open_nursery() as running:
        running.start_soon(vision.run)
        await wait_all_tasks_blocked()
        try:
            await vision._decode(image.getvalue())
            return
        except MeshdError as error:
            refusal = error
        finally:
            running.cancel_scope.cancel()
    raise refusal


async def lend_projector():
    served = MagicMock(engine=None)
    served.local.projector.size_bytes = 10 * MB
    vision = VisionService(*(MagicMock(),) * 3, served=served, threads=1, keep_s=0, log_line=print)
    async with vision._encoder_memory():
        await trio.lowlevel.checkpoint()


async def load():
    local = LocalModel(parse_hash_model("hash:2").spec)
    placement = Placement(capacity_mb=1000, offer=MagicMock())
    parts = dict.fromkeys(("weights", "integrity", "roster", "kv_bytes", "kv"))
    await StageLoader(Config(), local, placement, None, **parts)._await_memory(local.spec.whole, print)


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
        (tokenizer := folder / "tokenizer").mkdir()
        text = await TextEngine.start(nursery, byte_level(tokenizer), log=print)
        works = (
            lambda: PdfService().answer("", document, 60),
            lambda: compiler.grammar(GRAMMAR),
            lambda: text.encode("a word " * 160_000),
            decode_image,
            lend_projector,
            load,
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
        await text.aclose()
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


@virtual
async def test_a_long_wait_is_logged_once(caplog):
    ledger = MemoryLedger()
    for wait_s in (0.5, 30):
        ledger.measured(0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(ledger.wait_for, MemoryNeed(f"a job of {wait_s} s", 32 * MB))
            await trio.sleep(wait_s)
            ledger.measured(32 * MB)
    assert caplog.messages == ["a job of 30 s waits for 32 MB of memory"]


def chunks_in_transit(ledger, wanted):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(ledger.kv_chunk(size_bytes)) for size_bytes in wanted]


def test_concurrent_kv_chunks_share_the_memory_and_return_it():
    ledger = MemoryLedger()
    assert chunks_in_transit(ledger, [16 * MB] * 3) == [16 * MB] * 3
    ledger.measured(8 * MB, evictable_bytes=40 * MB)
    for _ in range(2):
        assert chunks_in_transit(ledger, [4 * MB] * 5) == [4 * MB, 2 * MB, MB, MB // 2, MB // 2]


def test_a_node_without_memory_can_still_move_its_kv_caches():
    ledger = MemoryLedger()
    ledger.measured(-100 * MB)
    assert chunks_in_transit(ledger, [4 * MB, 1000]) == [MB // 2, 1000]
