"""What travels: round trips, sizes, versions, and bytes from strangers."""

from __future__ import annotations

import contextlib
import hashlib
import zlib
from dataclasses import replace
from pathlib import Path

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.errors import BadDatagram
from meshd.gossip.messages.adverts import MAX_ADVERT_BYTES, advert_untrusted, encode_advert
from meshd.gossip.messages.datagrams import (
    Datagram,
    Jam,
    Kind,
    SignedAdvert,
    SuspicionReport,
    assemble,
    datagram_untrusted,
    pack_jam,
    pack_statement,
    pack_suspicion,
)
from meshd.gossip.messages.encoding import PAYLOAD_BYTES, SEAL_BYTES
from meshd.gossip.messages.health import HealthRecord, health_untrusted, id_prefix
from meshd.gossip.messages.push_pull import DigestEntry, ExchangeMessage, ExchangeStep, exchange_untrusted
from meshd.gossip.messages.statements import short_hash, sign_statement, statement_untrusted
from meshd.links.identity.sealed import MAX_DATAGRAM_BYTES, OVERHEAD_BYTES
from meshd.vocabulary import (
    FIRST_SPARE_GENERATION,
    MAX_MODELS,
    MAX_SPARES,
    Advert,
    Capability,
    Demand,
    Endpoint,
    Health,
    LayerRange,
    Residence,
    Spare,
    SpareDisk,
    is_compatible_wire,
)
from tests.fakes.adverts import advert_with
from tests.gossip.world import ADVERT, HEALTH, ME, OTHER, THIRD, adverts, encode_health, healths, stated
from tests.sim.gossip_net import fake_sign, fake_verify

FIXTURES = Path(__file__).parent / "fixtures"


def payload() -> bytes:
    """A ping with one of everything."""
    said, blob = stated(ADVERT)
    record = encode_health(OTHER, HEALTH, 1.5)
    return assemble(
        Kind.PING,
        seq=77,
        digest=said.digest,
        rumours=[
            pack_statement(SignedAdvert(said.encoded, blob)),
            pack_suspicion(SuspicionReport(THIRD, 2, 9, ME)),
            pack_suspicion(SuspicionReport(THIRD, 2, 9, OTHER, dead=True)),
            pack_jam(record),
        ],
        health=[record],
        subject=THIRD,
        wants=[OTHER, ME],
        round_=300,
    )


def expected(signed=None) -> Datagram:
    said, blob = signed or stated(ADVERT)
    record = HealthRecord(id_prefix(OTHER), 1.5, HEALTH)
    return Datagram(
        1,
        Kind.PING,
        77,
        said.digest,
        (
            SignedAdvert(said.encoded, blob),
            SuspicionReport(THIRD, 2, 9, ME),
            SuspicionReport(THIRD, 2, 9, OTHER, dead=True),
            Jam(record),
        ),
        (record,),
        THIRD,
        (OTHER, ME),
        300,
    )


def test_a_datagram_comes_back_as_it_was() -> None:
    assert datagram_untrusted(payload()) == expected()


def test_the_seal_fits_beside_the_largest_payload() -> None:
    assert OVERHEAD_BYTES <= SEAL_BYTES
    assert PAYLOAD_BYTES + OVERHEAD_BYTES <= MAX_DATAGRAM_BYTES


def test_recorded_frames_of_this_version_are_still_read() -> None:
    """The files were written by the first version; a later one must read them as they are."""
    blob = (FIXTURES / "wire1_advert.bin").read_bytes()
    said = sign_statement(OTHER, 3, 2, short_hash(blob), left=False, sign=fake_sign(OTHER))
    assert datagram_untrusted((FIXTURES / "wire1_ping.bin").read_bytes()) == expected((said, blob))
    recorded = msgpack.unpackb(blob)
    recorded["c"][4] = []  # a list that no daemon ever filled
    assert encode_advert(ADVERT) == msgpack.packb(recorded)
    assert (FIXTURES / "wire1_statement.bin").read_bytes() == said.encoded
    read, body, signature = statement_untrusted((FIXTURES / "wire1_statement.bin").read_bytes())
    assert read == said
    assert fake_verify(OTHER, body, signature)
    assert advert_untrusted((FIXTURES / "wire1_advert.bin").read_bytes(), OTHER, 3, 2) == ADVERT
    news = exchange_untrusted((FIXTURES / "wire1_exchange.bin").read_bytes(), ME)
    assert news == ExchangeMessage(
        ExchangeStep.NEWS,
        (SignedAdvert(said.encoded, blob),),
        b"",
        (DigestEntry(THIRD, (4, 5)),),
        (SuspicionReport(THIRD, 4, 5, ME),),
        (ME,),
    )


def test_a_newer_version_may_add_keys_entries_kinds_and_rumours() -> None:
    m = msgpack.unpackb(payload(), strict_map_key=False)
    m[0] = 2
    m[40] = "something new"
    m[4] = [[*m[4][0], "more"], [99, "an unknown rumour"], *m[4][1:]]
    m[5] = [[*m[5][0], 1, 2, 3]]
    read = datagram_untrusted(msgpack.packb(m))
    assert replace(read, wire=1) == expected()
    assert datagram_untrusted(msgpack.packb({0: 2, 1: 60})).kind is Kind.NONE


def test_missing_keys_have_defaults() -> None:
    assert datagram_untrusted(msgpack.packb({0: 1})) == Datagram(1, Kind.NONE)
    advert = advert_untrusted(msgpack.packb({"n": "x"}), OTHER, 1, 0)
    assert advert == Advert(OTHER, "x", 1, 0, ())
    record = health_untrusted([id_prefix(OTHER), 0])
    assert record.health == Health()


def test_of_a_version_further_away_only_the_version_is_read() -> None:
    assert datagram_untrusted(msgpack.packb({0: 7, 1: ["not", "a", "kind"]})) == Datagram(7, Kind.NONE)
    assert [v for v in range(10) if is_compatible_wire(v)] == [0, 1, 2]


@settings(max_examples=40)
@given(adverts)
def test_an_advert_always_fits_and_loses_only_its_tail(advert: Advert) -> None:
    blob = encode_advert(advert)
    assert len(blob) <= MAX_ADVERT_BYTES
    read = advert_untrusted(blob, advert.node_id, advert.epoch, advert.incarnation)
    assert read.addresses == advert.addresses[: len(read.addresses)]
    kept = replace(advert, addresses=read.addresses, http=read.http)
    assert read == kept


def test_twelve_interfaces_of_both_families_fit_one_datagram() -> None:
    """D09: an advert never outgrows the packet it must travel in."""
    many = tuple(Endpoint(f"10.{i}.0.2", 8091) for i in range(12)) + tuple(
        Endpoint(f"2001:db8:{i:x}::1234:5678:9abc:def0", 8091) for i in range(12)
    )
    advert = advert_with(ADVERT, addresses=many, name="n" * 64, model="o" * 100 + "/" + "m" * 99)
    said, blob = stated(advert)
    packed = assemble(
        Kind.PING,
        seq=1 << 40,
        digest=said.digest,
        rumours=[pack_statement(SignedAdvert(said.encoded, blob))],
        round_=65535,
    )
    assert len(packed) <= PAYLOAD_BYTES
    read = advert_untrusted(blob, OTHER, 1, 1)
    assert len(read.addresses) >= 12


@given(healths, st.floats(0, 600))
def test_health_comes_back_and_only_grows_older(health: Health, age_s: float) -> None:
    packed = encode_health(OTHER, health, age_s)
    record = health_untrusted(msgpack.unpackb(packed))
    assert record.health == health
    assert record.who == id_prefix(OTHER)
    assert age_s - 1e-6 <= record.age_s <= age_s + 0.1


def test_a_usual_health_record_is_short() -> None:
    assert len(encode_health(OTHER, HEALTH, 1.5)) <= 46


@pytest.mark.slow
@given(
    st.binary(max_size=200)
    | st.recursive(
        st.none()
        | st.booleans()
        | st.integers(-5, 1 << 50)
        | st.binary(max_size=20)
        | st.text(max_size=5)
        | st.floats(),
        lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.integers(0, 9), inner, max_size=8),
        max_leaves=30,
    ).map(msgpack.packb)
)
def test_bytes_of_strangers_raise_bad_datagram_only(data: bytes) -> None:
    for read in (
        datagram_untrusted,
        lambda d: advert_untrusted(d, OTHER, 1, 1),
        lambda d: exchange_untrusted(d, OTHER),
        statement_untrusted,
    ):
        with contextlib.suppress(BadDatagram):
            read(data)


@given(st.integers(0, 500), st.integers(0, 255))
def test_a_changed_byte_raises_bad_datagram_only(place: int, value: int) -> None:
    data = bytearray(payload())
    data[place % len(data)] = value
    with contextlib.suppress(BadDatagram):
        datagram_untrusted(bytes(data))


def test_too_long_and_too_deep_are_refused_before_they_are_read() -> None:
    with pytest.raises(BadDatagram):
        datagram_untrusted(bytes(PAYLOAD_BYTES + 1))
    with pytest.raises(BadDatagram):
        datagram_untrusted(b"\x91" * 1000 + b"\x00")
    with pytest.raises(BadDatagram):
        datagram_untrusted(b"\xdf\xff\xff\xff\xff")


def test_further_offers_travel_under_a_key_that_released_nodes_ignore() -> None:
    both = replace(ADVERT, offers=(ADVERT.offer, replace(ADVERT.offer, model="second", digest="ab" * 32)))
    blob = encode_advert(both)
    assert advert_untrusted(blob, OTHER, 3, 2) == both
    known = {key: value for key, value in msgpack.unpackb(blob).items() if key != "o"}
    assert msgpack.packb(known) == encode_advert(ADVERT)


def _offers(names):
    for number, name in enumerate(names):
        noise, layers = hashlib.sha256(name.encode()).hexdigest(), LayerRange(number, 20 + number)
        yield replace(
            ADVERT.offer,
            model=name,
            digest=noise[:32],
            arith=noise[32:44],
            layout=noise[44:60],
            layers=layers,
            loading=None,
            residence=Residence(Demand.BUSY, 900 + number, None, True, layers, int(noise[:8], 16), stored=layers),
            own_capability=Capability("cpu", 16000, 1.5 + number, 20.25 + number),
            own_entry=True,
        )


def test_as_many_loaded_models_as_a_node_may_serve_fit_its_advert() -> None:
    names = [
        "unsloth/Qwen3-30B-A3B-Instruct-2507-GGUF:Q4_K_M",
        "bartowski/Llama-3.2-3B-Instruct-GGUF:Q8_0",
        "ggml-org/gemma-3-4b-it-GGUF:Q4_K_M",
        "Qwen/Qwen2.5-0.5B-Instruct",
        "microsoft/Phi-4-mini-instruct",
        "smollm2-135m",
    ]
    full = replace(ADVERT, offers=tuple(_offers(names[:MAX_MODELS])), free_bytes=1 << 33)
    assert advert_untrusted(encode_advert(full), OTHER, 3, 2) == full


def test_spares_travel_unless_an_offer_needs_their_place() -> None:
    def with_spares(advert: Advert) -> Advert:
        spares = [
            Spare(
                LayerRange(at, at + 1),
                FIRST_SPARE_GENERATION + at,
                hashlib.sha256(bytes(at)).hexdigest(),
                "kv",
                1 / 3,
                7.5,
            )
            for at in range(MAX_SPARES)
        ]
        offers = (replace(each, spares=tuple(spares), spare_disk=SpareDisk(900, 80)) for each in advert.offers)
        return replace(advert, offers=tuple(offers))

    assert advert_untrusted(encode_advert(with_spares(ADVERT)), OTHER, 3, 2) == with_spares(ADVERT)
    full = replace(ADVERT, offers=tuple(_offers([f"model-{number}" for number in range(MAX_MODELS)])))
    assert advert_untrusted(encode_advert(with_spares(full)), OTHER, 3, 2) == full


@given(st.binary(min_size=1, max_size=200), st.booleans())
def test_further_offers_that_are_garbage_are_refused_or_empty(data, deflated) -> None:
    more = zlib.compress(data + bytes(100_000), wbits=-15) if deflated else data
    with contextlib.suppress(BadDatagram):
        assert not advert_untrusted(msgpack.packb({"n": "x", "o": more}), OTHER, 3, 2).offers
