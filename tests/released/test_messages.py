"""The frames in messages.json were encoded by commit 61ec246. This version reads them, and writes the same bytes."""

import json
from pathlib import Path

import pytest

from meshd.chain import messages as chain
from meshd.election import messages as election
from meshd.election.admission import messages as admission
from meshd.links.frame import FrameDecoder, encode, message_frames
from meshd.links.interface import Message
from meshd.models.sharing import messages as sharing

RECORDED = json.loads(Path(__file__).with_name("messages.json").read_text())
SHAPES = vars(admission) | vars(chain) | vars(election) | vars(sharing)


@pytest.mark.parametrize(("name", "recorded"), RECORDED, ids=[name for name, _ in RECORDED])
def test_a_released_message_is_read_and_written_byte_for_byte(name, recorded):
    head, *data = FrameDecoder().feed_untrusted(bytes.fromhex(recorded))
    read = SHAPES[name].read_untrusted(Message(head.kind, head.head, b"".join(each.payload for each in data)))
    assert b"".join(part for frame in message_frames(1, read.message()) for part in encode(frame)).hex() == recorded
