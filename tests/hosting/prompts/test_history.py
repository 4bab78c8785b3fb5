"""Why a prompt missed the cache, and which series of prompts break their prefix."""

from random import Random

import pytest

from meshd.chain.steps import pack_ids
from meshd.hosting.prompts.history import MAX_HISTORY_BYTES, MAX_PROMPTS, PastPrompt, PromptHistory, holders_of
from meshd.status.documents import CacheMiss
from meshd.status.prompts import MISS_WORDS, MissReason
from meshd.vocabulary import Hop, LayerRange
from tests.api.forwarding import N3, ROOM
from tests.fakes.chain import N2
from tests.source_tree import PACKAGE, ROOT


def text(seed, tokens):
    return pack_ids(Random(seed).choices(range(50_000), k=tokens))


def route_over(node):
    return (Hop(node, LayerRange(0, 30), ROOM.get(node).advert.offer.generation),)


HEAD = text("template", 20)
SYSTEM = HEAD + text("system", 980)
FIRST = SYSTEM + text("question", 200)
NEXT_TURN = FIRST[:-12] + text("more", 100)
OTHER_CHAT = SYSTEM + text("other", 50)


def miss(ids, cached, *, tenant="", now=1.0, node=N2, room=ROOM, checkpoints=False, lost=""):
    history = PromptHistory(3600.0, needs_checkpoints=checkpoints)
    history.keep(PastPrompt("", FIRST, holders_of(route_over(N2), ROOM), 0.0))
    like = history.compare(tenant, ids, now)
    return like and history.miss(like, cached, route_over(node), room, lost)


def test_nothing_is_missed_by_a_repeat_a_next_turn_a_new_prompt_or_another_key():
    assert miss(FIRST, 1199) is None
    assert miss(NEXT_TURN, 1152) is None
    assert miss(HEAD + text("unrelated", 500), 0) is None
    assert miss(OTHER_CHAT, 1049) is None  # another entry has had it read
    assert miss(FIRST, 0, tenant="other") is None


def test_each_reason():
    assert miss(OTHER_CHAT, 992) == CacheMiss(1000, "changed")
    assert miss(HEAD + text("clock", 5) + FIRST[len(HEAD) :], 0) == CacheMiss(20, "changed")
    assert miss(OTHER_CHAT, 256) == CacheMiss(256, "evicted")
    assert miss(OTHER_CHAT, 256, checkpoints=True) == CacheMiss(256, "no_checkpoint")
    assert miss(OTHER_CHAT, 0, checkpoints=True, now=4000.0) == CacheMiss(0, "evicted")
    assert miss(NEXT_TURN, 0, checkpoints=True) == CacheMiss(0, "evicted")
    assert miss(NEXT_TURN, 0, node=N3) == CacheMiss(0, "other_route")
    assert miss(NEXT_TURN, 0, node=N3, room=ROOM.replace([ROOM.get(N3)])) == CacheMiss(0, "holder_gone")


def test_what_a_stage_says_goes_before_what_the_entry_infers():
    assert miss(OTHER_CHAT, 256, checkpoints=True, lost="copy") == CacheMiss(256, "evicted", "copy")
    assert miss(NEXT_TURN, 0, checkpoints=True, lost="no_checkpoint") == CacheMiss(0, "no_checkpoint")
    assert miss(NEXT_TURN, 1152, lost="session") is None


SERIES = {
    "a clock": (5, lambda n: HEAD + text(n, 4 + n) + SYSTEM + text(f"q{n}", 30)),
    "two clocks": (5, lambda n: HEAD + text(n, 4) + SYSTEM + text(n, 4) + text("tools", 500)),
    "a clock before a growing chat": (5, lambda n: SYSTEM + text(n, 4) + text("chat", 600 * (n + 1))),
    "separate chats": (0, lambda n: HEAD + text(n, 500)),
    "separate chats of one app": (0, lambda n: SYSTEM + text(n, 900) + HEAD),
    "a reminder behind each question": (0, lambda n: SYSTEM + text(n, 20) + text("reminder", 250)),
    "one chat": (0, lambda n: SYSTEM + text("chat", 200 * n)),
    "chats of two turns in several folders": (1, lambda n: HEAD + text(n // 2, 4) + SYSTEM + text(n, 100 * (n % 2))),
}


@pytest.mark.parametrize("name", SERIES)
def test_breaks_are_counted_only_while_the_same_text_follows_a_change(name):
    most, prompt = SERIES[name]
    history = PromptHistory(3600.0, needs_checkpoints=False)
    breaks = []
    for number in range(6):
        like = history.compare("", prompt(number), 0.0)
        breaks.append(like.breaks if like else 0)
        history.keep(PastPrompt("", prompt(number), (), 0.0, breaks[-1]))
        history.keep(PastPrompt("", HEAD + text(f"another app {number}", 200), (), 0.0))
    assert max(breaks) == most


@pytest.mark.parametrize(("kept", "tokens"), [(MAX_PROMPTS, 128), (4, MAX_HISTORY_BYTES // 16)])
def test_the_oldest_prompts_are_forgotten(kept, tokens):
    history = PromptHistory(3600.0, needs_checkpoints=False)
    prompts = [text(number, 1) * tokens for number in range(kept + 1)]
    for ids in prompts:
        history.keep(PastPrompt("", ids, (), 0.0))
    assert [bool(history.compare("", ids, 0.0)) for ids in prompts] == [False] + [True] * kept


@pytest.mark.parametrize("reason", MissReason)
def test_the_manual_and_the_dashboard_know_each_reason(reason):
    assert f"| `{reason}` |" in (ROOT / "docs/troubleshooting.md").read_text(encoding="utf-8")
    assert f'{reason}: "{MISS_WORDS[reason]}"' in (PACKAGE / "api/dashboard/room/prompts.js").read_text(
        encoding="utf-8"
    )
