"""What a chat's answer asks the room to prepare."""

from dataclasses import replace

import pytest
import trio

from meshd.inference.text.text import HashText, TemplateFacts
from tests.api.generation.openai_client import HI, ids, official
from tests.api.rig import Rig
from tests.fakes.chain import N1, N2, FakeChain
from tests.fakes.text import EOS, ByteText

ANSWER = "It is in the north of France."


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("thought", ["", "<think>Let me see.</think>"])
def test_history_is_prepared_only_where_it_differs_from_what_was_generated(thought, stream):
    text = ByteText(template=TemplateFacts(thinks=True, turns=HashText(None).template.turns))
    rig = Rig(FakeChain((*ids(thought + ANSWER), EOS)), text=text)
    with official(rig) as api:
        list(api.chat.completions.create(model="tiny", messages=HI, stream=stream))
    (next_turn,) = rig.chain.next_turns
    request = trio.run(next_turn)
    if not thought:
        assert request is None
        return
    assert bytes(request.prompt) == f"user: hi\nassistant: {ANSWER}\n".encode()
    assert (request.answers, request.pinned) == (((20, 20 + len(ANSWER)),), (N1, N2))


def test_a_short_answer_is_prepared_where_its_question_must_be_read_again():
    """The open turn's preamble ended the question's last block. Without it, that block is another one."""
    turns = replace(HashText(None).template.turns, preambles=(tuple(b"Hm. "),))
    text = ByteText(template=TemplateFacts(thinks=True, turns=turns))
    chat = text.chat

    async def with_preamble(*args, **how):
        return (*await chat(*args, **how), *b"Hm. ")

    text.chat = with_preamble
    rig = Rig(FakeChain((*ids("Yes."), EOS)), text=text)
    with official(rig) as api:
        api.chat.completions.create(model="tiny", messages=HI)
    assert bytes(trio.run(*rig.chain.next_turns).prompt) == b"user: hi\nassistant: Yes.\n"
