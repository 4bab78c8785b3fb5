"""Stop strings that spell control tokens, which an answer's text leaves out."""

from dataclasses import replace

import pytest

from tests.api.every_route import ROUTES, question, text_of
from tests.api.rig import SPEC, Rig, client
from tests.fakes.chain import FakeChain
from tests.fakes.text import EOS, TURN

IDS = (*b"a", TURN, *b"us\n", TURN, *b"user", TURN, EOS)
TEXTS = {
    "<|turn|>": "a",
    "<|tu": "a",
    "<|turn|>user": "aus\n",
    "\n<|turn|>": "aus",
    "<|turn|>us\n<|turn|>": "a",
    "<|turn|>system": "aus\nuser",
    "turn": "aus\nuser",
    "<": "aus\nuser",
    "\nuser": "aus",
}


def runs_on():
    return Rig(FakeChain(IDS), spec=replace(SPEC, vocab_size=TURN + 1))


@pytest.mark.parametrize("path", ROUTES)
def test_a_control_token_stops_where_it_is_spelled_and_is_never_shown(path):
    with client(runs_on()) as http:
        assert {stop: text_of(http.post(path, json=question(path, stop=[stop])).json()) for stop in TEXTS} == TEXTS


def test_a_resumed_answer_stops_at_the_same_token():
    with client(runs_on()) as http:
        for had in range(11):
            body = question("/chain", stop="<|turn|>user", resume={"tokens": IDS[:had]})
            assert http.post("/chain", json=body).json()["tokens"] == list(IDS[had:10])
