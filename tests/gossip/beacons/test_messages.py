"""The beacon's seal, its counter and its text lines."""

import json
from collections import Counter
from dataclasses import replace
from random import Random

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from meshd.gossip.beacons.counter import RESERVATION_SIZE, BeaconCounter
from meshd.gossip.beacons.messages import MAX_LINE_BYTES, Beacon, BeaconCodec, BeaconLines, line_of
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.links.identity.sealed import RejectedDatagram
from meshd.vocabulary import Endpoint, LayerRange
from tests.gossip.world import ADVERT, adverts

OLD, NEW = MeshKey(b"o" * 32), MeshKey(b"n" * 32)
RING = KeyRing((OLD,))
SEALED = BeaconCodec(RING).seal(Beacon.of(ADVERT, 7))
LINE = line_of(SEALED)
TODAY = 1_800_000_000


def outcome(codec, data):
    try:
        codec.open_untrusted(data)
    except RejectedDatagram as error:
        return error.reason
    return "accepted"


@pytest.mark.slow
@given(adverts, st.integers(0, 2**32 - 1), st.sampled_from([None, RING]))
def test_any_advert_fits_24_bytes(advert, counter, ring):
    beacon = Beacon.of(advert, counter)
    sealed = BeaconCodec(ring).seal(beacon)
    if beacon.address and (beacon.address.is_any or not beacon.address.port):
        beacon = replace(beacon, address=None)
    assert (len(sealed), BeaconCodec(ring).open_untrusted(sealed)) == (24, beacon)


def test_the_format_is_stable_and_hides_the_address():
    assert LINE == "beacon nU9u0cx7xNJYKul1+M16W3zxUkQAQYIt"
    opened = BeaconCodec(RING).open_untrusted(SEALED)
    assert opened == Beacon(ADVERT.node_id[:8], Endpoint("192.168.1.20", 8091), LayerRange(0, 15), 7)
    assert bytes([192, 168, 1, 20]) not in SEALED


@pytest.mark.slow
def test_no_forged_or_foreign_beacon_is_accepted_or_mutes_its_sender():
    codec, rng = BeaconCodec(RING), Random(1)
    flipped = [(int.from_bytes(SEALED) ^ 1 << bit).to_bytes(24) for bit in range(192)]
    foreign = [BeaconCodec(ring).seal(Beacon.of(ADVERT, 99)) for ring in (None, KeyRing((NEW,)))]
    noise = [rng.randbytes(24) for _ in range(100_000)]
    assert {outcome(codec, data) for data in flipped + foreign + noise} == {"forged"}
    assert {outcome(codec, data) for data in (b"", SEALED[:-1], SEALED + b"x")} == {"malformed"}
    assert outcome(codec, SEALED) == "accepted"


def test_only_a_newer_beacon_is_accepted():
    codec = BeaconCodec(RING)
    outcomes = [outcome(codec, codec.seal(Beacon.of(ADVERT, n))) for n in (1000, *range(1002))]
    assert Counter(outcomes) == {"accepted": 2, "old": 1000, "repeated": 1}


def test_nodes_one_step_apart_in_a_key_rotation_hear_each_other():
    ahead, behind = BeaconCodec(RING), BeaconCodec(RING)
    for counter, keys in enumerate([(OLD, NEW), (NEW, OLD), (NEW,)], 10):
        ahead.rekey(KeyRing(keys))
        assert outcome(behind, ahead.seal(Beacon.of(ADVERT, counter))) == "accepted"
        assert outcome(ahead, behind.seal(Beacon.of(ADVERT, counter))) == "accepted"
        behind.rekey(KeyRing(keys))
        assert outcome(behind, SEALED) == ("old" if OLD in keys else "forged")


@pytest.mark.parametrize(
    ("data", "found"),
    [
        (f"\ufeff{LINE}\r\n\r\n".encode(), [SEALED]),
        (f"{LINE}\r\n".encode("utf-16"), [SEALED]),
        (f"12:00 RX {LINE} rssi=-80\r".encode(), [SEALED]),
        (f"{json.dumps({'ev': 'beacon', 'line': LINE})}\n".encode(), [SEALED]),
        (f"{LINE}{LINE}\n".encode(), [SEALED, SEALED]),
        (f"{LINE[:-1]}\n{LINE}A\nhello\n".encode(), [b"", b"", b""]),
        (LINE.encode(), []),
    ],
)
def test_lines_as_radios_and_editors_write_them(data, found):
    assert BeaconLines().feed_untrusted(data) == found


@given(st.binary(), st.integers(0, 100), st.integers(30, 5000))
def test_garbage_and_chunking_lose_no_beacon(garbage, times, size):
    data, lines, found = garbage * times + f"\n{LINE}\n".encode(), BeaconLines(), []
    for at in range(0, len(data), size):
        found += lines.feed_untrusted(data[at : at + size])
        assert len(lines._partial) <= MAX_LINE_BYTES
    assert list(filter(None, found)) == [SEALED]


def numbers(path, unix_s, count):
    async def main():
        counter = BeaconCounter(path, unix_s)
        return [await counter.next() for _ in range(count)]

    return trio.run(main)


def test_the_counter_rises_across_restarts_whatever_the_clock_says(tmp_path):
    runs = [(0, 1), (0, RESERVATION_SIZE), (TODAY, RESERVATION_SIZE + 1), (0, 3), (1e12, 2), (TODAY, 2)]
    drawn = [number for unix_s, count in runs for number in numbers(tmp_path / "counter", unix_s, count)]
    assert drawn == sorted(set(drawn))
    assert drawn[-1] < 2**32


@pytest.mark.parametrize("stored", [b"", b"\xff", b"5", b"-5", b"9" * 30, None])
def test_the_clock_replaces_a_damaged_or_unwritable_counter(tmp_path, stored):
    before, path = numbers(tmp_path / "intact", TODAY, 10), tmp_path / "damaged"
    path.mkdir() if stored is None else path.write_bytes(stored)
    assert before[-1] < numbers(path, TODAY + 10, 1)[0] < 2**32
