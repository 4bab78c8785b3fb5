"""SmolLM2-135M cut in stages answers as transformers does."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from meshd.inference.torch_engine import linears
from tests.inference.stage.chain import Chain, Session, Share

pytestmark = [pytest.mark.torch, pytest.mark.model]

PARIS = 7042
ANSWER = 16
STORY = (
    " Paris, a city on the Seine. Its museums hold paintings from many centuries, and its bridges are older than most of the"
    " houses beside them. A lighthouse keeper writes down the weather every evening before he climbs the stairs, and when the"
    " wind turns he counts the ships that come in, one after another, until the last of them has made fast. Nobody has asked"
    " him to do that."
)


@pytest.fixture(scope="module")
def plain(smollm2: Path) -> Any:
    """The whole model as transformers runs it, in bf16."""
    from transformers import AutoModelForCausalLM

    torch.set_num_threads(1)
    return AutoModelForCausalLM.from_pretrained(smollm2, dtype=torch.bfloat16).eval()


def _ids(smollm2: Path, text: str) -> torch.Tensor:
    from tokenizers import Tokenizer

    return torch.tensor(Tokenizer.from_file(str(smollm2 / "tokenizer.json")).encode(text).ids)


@pytest.fixture(scope="module")
def capital(smollm2: Path) -> torch.Tensor:
    return _ids(smollm2, "The capital of France is")


@pytest.fixture(scope="module")
def chain(smollm2: Path) -> Chain:
    return Chain.cut(smollm2, [0, 15, 30])


def _greedy(chain: Chain, ids: torch.Tensor, tokens: int, session: Session | None = None) -> list[int]:
    session = session or chain.session(len(ids))
    logits, at, out = chain.step(Share(session, 0, ids))[0], len(ids), []
    while True:
        out.append(int(logits[-1].argmax()))
        if len(out) == tokens:
            return out
        logits = chain.step(Share(session, at, torch.tensor(out[-1:])))[0]
        at += 1


def test_w29_two_stages_answer_as_transformers_does(
    smollm2: Path, plain: Any, chain: Chain, capital: torch.Tensor
) -> None:
    """The logits are as close to fp32 as those of transformers in bf16, and the greedy tokens differ only at near ties.

    Logits in bf16 are an eighth apart here, and either side may be off by that much.
    """
    from transformers import AutoModelForCausalLM

    answer = plain.generate(
        capital[None], max_new_tokens=ANSWER, do_sample=False, output_logits=True, return_dict_in_generate=True
    )
    expected, theirs = answer.sequences[0, len(capital) :], torch.cat(answer.logits)
    ids = torch.cat([capital, expected[:-1]])
    logits = chain.walk(chain.session(len(capital)), ids, [len(capital)] + [1] * (ANSWER - 1))[-ANSWER:]
    with torch.no_grad():
        exact = AutoModelForCausalLM.from_pretrained(smollm2, dtype=torch.float32)(ids[None]).logits[0, -ANSWER:]
    greedy = logits.argmax(-1)
    assert (logits[0] == logits[0].max()).nonzero().flatten().tolist() == [PARIS]
    gaps = (exact.gather(1, greedy[:, None]) - exact.gather(1, expected[:, None])).abs()
    assert gaps.max() < 2 / 8, (greedy, expected)
    assert (logits - exact).abs().mean() < 1.5 * (theirs - exact).abs().mean()
    assert all(stage.deterministic for stage in chain.stages)


def test_c31_another_conversation_leaves_nothing_behind(chain: Chain, capital: torch.Tensor) -> None:
    session = chain.session(len(capital))
    first = _greedy(chain, capital, 6, session)
    other = _greedy(chain, capital.flip(0), 6, session)
    assert _greedy(chain, capital, 6, session) == first
    assert _greedy(chain, capital.flip(0), 6) == other


def test_c33_lengths_in_one_batch_do_not_mix(smollm2: Path) -> None:
    """Prompts of 3, 60 and 17 tokens in fp32: prefill and decode mixed, one session finishing early."""
    chain = Chain.cut(smollm2, [0, 15, 30], dtype="fp32")
    texts = [torch.arange(100 + i, 100 + i + n) for i, n in enumerate((3, 60, 17))]
    steps = (4, 16, 9)
    alone = []
    for ids, n in zip(texts, steps, strict=True):
        session = chain.session(len(ids))
        rows = [chain.step(Share(session, 0, ids))[0][-1:]]
        for k in range(n):
            rows.append(chain.step(Share(session, len(ids) + k, rows[-1].argmax(-1)))[0])
        alone.append(rows)

    sessions = [chain.session(len(ids)) for ids in texts]
    last: list[torch.Tensor] = [torch.empty(0)] * 3
    done = [-1] * 3
    for tick in range(max(steps) + 4):
        # the second joins two ticks late, so its prefill meets the others' decoding
        live = [i for i in range(3) if done[i] < steps[i] and (i != 1 or tick >= 2)]
        if not live:
            break
        shares = [
            Share(sessions[i], 0, texts[i])
            if done[i] < 0
            else Share(sessions[i], len(texts[i]) + done[i], last[i].argmax(-1))
            for i in live
        ]
        for i, rows in zip(live, chain.step(*shares), strict=True):
            last[i] = rows[-1:]
            done[i] += 1
            expected = alone[i][done[i]]
            assert torch.equal(last[i].argmax(-1), expected.argmax(-1))
            assert (last[i] - expected).abs().max() < 1e-3
    assert done == list(steps)


class QuickLinears(torch.overrides.TorchFunctionMode):
    """bf16 linears by the fp32 kernel. Both add exact products in fp32 and round once, but without bf16 instructions this one is
    many times faster on long texts."""

    def __torch_function__(self, function, _types, args=(), kwargs=None):
        if function is torch.nn.functional.linear:
            return function(*(each if each is None else each.float() for each in args)).bfloat16()
        return function(*args, **(kwargs or {}))


def test_int8_stays_near(smollm2: Path, plain: Any, capital: torch.Tensor) -> None:
    """Over a long text: a single row moves by half a per cent with where else it is rounded, and by how much at worst is chance
    (four ways to round, 4,000 positions: 0.971 to 0.975, the hundredth worst 0.9951 to 0.9957, the means 0.9996)."""
    chain = Chain.cut(smollm2, [0, 15, 30], dtype="int8")
    licence = (Path(__file__).parents[3] / "LICENSE").read_text(encoding="utf-8")
    text = torch.cat([capital, _ids(smollm2, STORY), _ids(smollm2, licence)])[:1000]
    with torch.inference_mode(), QuickLinears():
        expected = plain(text[None]).logits[0].float()
    got = chain.step(Share(chain.session(len(text)), 0, text))[0]
    assert int(got[len(capital) - 1].argmax()) == PARIS
    near = torch.nn.functional.cosine_similarity(got, expected)
    assert near.mean() > 0.9975
    assert near.quantile(0.01) > 0.98


def test_weights_are_pages_of_the_file(smollm2: Path, chain: Chain) -> None:
    for options in ({"prepack": "off"}, {"budget_bytes": 1 << 20}):  # the bytes are counted before the slow trial
        assert Chain.cut(smollm2, [15, 30], deterministic=False, **options).stages[0].private_bytes == 0
    assert (chain.stages[1].private_bytes > 100 << 20) == linears.prepacks()
