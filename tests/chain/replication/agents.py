"""The first requests of a launched agent's sessions."""

from random import Random

from meshd.chain.request import GenerationRequest
from meshd.inference.breakpoints import system_prompt_marks

LENGTHS = range(2400, 3220, 41)  # of the instructions
REUSED = 0.97
_QUESTION_TOKENS = 600  # more than a window can go back


def session(length: int, same: int, number: int) -> GenerationRequest:
    """Instructions of ``length`` tokens, whose first ``same`` are those of the other sessions, and a question."""
    shared = Random(length).choices(range(3, 90), k=same)
    own = Random(number).choices(range(3, 90), k=length - same + _QUESTION_TOKENS)
    return GenerationRequest((*shared, *own), 4, answers=(), marks=system_prompt_marks(length), instructions=length)
