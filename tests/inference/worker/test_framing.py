"""The frames between a daemon and its engine worker."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import BadFrame
from meshd.inference.worker.calls.framing import CallDecoder, CallFrame, encode
from meshd.links.interface import Message

MESSAGES = st.builds(Message, st.sampled_from(["run", "done", ""]), body=st.binary(max_size=60))
FRAMES = st.builds(CallFrame, st.integers(0, 2**64 - 1), st.floats(allow_nan=False), MESSAGES)


@given(st.lists(FRAMES, max_size=5), st.integers(1, 90))
def test_frames_arrive_whole_however_the_bytes_are_cut(frames, size):
    data, decoder = b"".join(encode(frame.call, frame.sent, frame.message) for frame in frames), CallDecoder()
    assert [
        frame for at in range(0, len(data), size) for frame in decoder.feed_untrusted(data[at : at + size])
    ] == frames
    assert not decoder.partial


@given(st.binary(max_size=100))
def test_any_bytes_are_frames_or_refused(data):
    with contextlib.suppress(BadFrame):
        CallDecoder().feed_untrusted(data)


def test_a_body_above_the_cap_is_refused_by_its_header():
    with pytest.raises(BadFrame, match="is above"):
        CallDecoder().feed_untrusted(b"\xff" * 21)
