"""Prompt lookup in edited files, also where they are spelled in another way."""

import json
import random
import tracemalloc

import pytest
import trio

from meshd.chain.drafts.lookup import LookupDrafts
from meshd.chain.drafts.spellings import BLOCK_TOKENS, MAX_RETOKENIZED_TOKENS, respell
from meshd.errors import Busy
from meshd.inference.text.text import HashText

LINES = [f'  say("{random.Random(line).getrandbits(64):x}", "é")\n' for line in range(30)]
FILE = "".join(LINES)


def wrong_guesses(prompt, answer, drafts=None):
    """How many of the answer's tokens behind the first are not guessed, in windows of 31."""
    drafts = drafts or LookupDrafts()
    ids = [*prompt, *answer]
    at = len(prompt) + 1
    wrong = 0
    while at < len(ids):
        for guess, token in zip(drafts.propose(ids[:at], (), 31) or [None], ids[at:], strict=False):
            at += 1
            if guess != token:
                wrong += 1
                break
    return wrong


def file_with(names):
    """Stretches of 20 unique ids, with the ``names`` between them."""
    return [token for at, name in enumerate([[], *names], 5) for token in (*name, *range(20 * at, 20 * at + 20))]


def test_the_longest_match_counts_and_of_equals_the_latest():
    run = list(range(10))
    assert LookupDrafts().propose([*run, 50, *run, 51, *run[2:], 52, *run], (), 1) == (51,)


def test_guesses_go_on_behind_those_under_way():
    drafts = LookupDrafts()
    ids = [*range(50), 0, 1]
    assert drafts.propose(ids, (2, 3), 2) == (4, 5)
    assert drafts.propose(ids, (30, 31), 2) == (32, 33), "another source's"


@pytest.mark.parametrize(("old", "new"), [([1], [2]), ([1, 2], [3, 4, 5]), ([1], [1, 2]), ([1, 2], [1]), ([1], [2, 1])])
def test_a_changed_name_is_guessed_from_its_second_place_on(old, new):
    brackets = [8, 9] * 20
    prompt = [*brackets, *file_with([[8, *old, 9]] * 10)]
    assert wrong_guesses(prompt, file_with([[8, *new, 9]] * 10)) <= len(new) + 1


def test_a_change_in_one_place_is_soon_known_as_such():
    assert wrong_guesses(file_with([[1]] * 10), file_with([[2]] + [[1]] * 9)) <= 3


def test_a_copy_resumes_where_it_broke_off_and_not_at_a_later_match():
    prompt = file_with([[1, 7], [7], [7]])
    assert wrong_guesses(prompt, file_with([[2, 7], [7], [7]])) == 2


def test_any_id_can_be_looked_up():
    ids = [0xFEFF, 0xD800, 0xDC00, 0, 262_143]
    assert LookupDrafts().propose([*ids, 2**31 - 1, ids[0]], (), 4) == tuple(ids[1:])


def test_a_long_context_takes_a_few_bytes_a_token():
    ids = random.Random(1).choices(range(200_000), k=30_000)
    tracemalloc.start()
    try:
        LookupDrafts().chance(ids, ())
        assert tracemalloc.get_traced_memory()[1] < 32 * len(ids)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("number", ["", "{:6}\t", "{:6}\u2192", "{:05}| ", "{}: ", "L{}: "])
@pytest.mark.parametrize("written", [FILE, json.dumps(FILE, ensure_ascii=False)[1:-1]], ids=["plain", "json"])
def test_a_file_is_found_without_its_line_numbers_and_as_a_json_string(number, written):
    shown = "".join(number.format(at) + line for at, line in enumerate(LINES, 1))
    drafts = LookupDrafts(lambda ids, add: trio.run(respell, HashText(None), ids, add, trio.Event()))
    assert wrong_guesses(f"{shown}Go!".encode(), written.encode(), drafts) < len(LINES) / 4


def test_an_answer_that_copies_nothing_needs_no_tokenizer():
    asked = []
    wrong_guesses(range(100), range(100, 0, -1), LookupDrafts(lambda ids, _add: asked.append(ids)))
    assert not asked


def test_an_answer_that_is_over_leaves_the_tokenizer_alone():
    class Ending(HashText):
        async def decode(self, ids):
            decoded.extend(ids)
            drafts.close()
            return await super().decode(ids)

    decoded = []
    over = trio.Event()
    drafts = LookupDrafts(lambda ids, add: trio.run(respell, Ending(None), ids, add, over), over.set)
    drafts.chance(b"\n" * MAX_RETOKENIZED_TOKENS, ())
    assert len(decoded) == BLOCK_TOKENS


def test_the_latest_text_is_tokenized_in_blocks_until_the_tokenizer_fails():
    class Failing(HashText):
        async def encode(self, text, **how):
            if "!" in text:
                raise Busy("too many texts wait for the tokenizer")
            return await super().encode(text, **how)

    found = []
    trio.run(respell, Failing(None), b"!" + b"\n" * (MAX_RETOKENIZED_TOKENS - 1) + b"!", found.extend, trio.Event())
    assert bytes(found) == b"\\n" * (MAX_RETOKENIZED_TOKENS - BLOCK_TOKENS)
