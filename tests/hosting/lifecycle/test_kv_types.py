"""A model's KV type: who chooses it, who can have it, and how a room changes it."""

from dataclasses import replace

import msgpack
import msgspec
import pytest

from meshd.chain.context import context_with_q8
from meshd.directory import Directory, Member, Roster
from meshd.gossip.messages.adverts import advert_untrusted, encode_advert
from meshd.gossip.room_list.messages import KvChoice, ModelSettings, Setting, kv_choices_of, with_kv_choices
from meshd.gossip.room_list.service import LocalListState
from meshd.gossip.room_list.table import ListTable
from meshd.hosting.lifecycle.kv_change import FINISH_TIMEOUT_S, LOAD_START_TIMEOUT_S, KvChange, Retirement, retirement
from meshd.models.gguf.architectures import why_no_q8
from meshd.models.hash_model import HashModel
from meshd.status.doctor.models import short_context
from meshd.status.documents import OwnModel
from meshd.status.model import ModelState
from meshd.vocabulary import CAPABILITY_VERSION, F16, Q8, Advert, Capability, LayerRange, Loading, Offer
from tests.chain.room import node_id

FRONT = LayerRange(0, 1)
BACK = LayerRange(1, 2)


def member(number, kv_type, layers=None, **more):
    offer = Offer("m", "d", num_layers=2, layers=layers, kv_type=kv_type, capability_version=CAPABILITY_VERSION)
    advert = Advert(node_id(number), "n", 1, 1, (), capability=Capability(capacity_mb=900), entry=True)
    return Member(replace(advert, offers=(replace(offer, **more),)), admitted=True)


def test_the_later_choice_holds_whatever_the_clocks_say():
    table = ListTable(node_id(1))
    first = {"d": ModelSettings(table.new_setting(Q8, wall=900))}
    table.merge_settings(first)
    assert (table.kv_type("d"), table.kv_type("e")) == (Q8, F16)
    table.merge_settings({"d": ModelSettings(table.new_setting(F16, wall=5))})
    version = table.version
    table.merge_settings(first)
    assert (table.kv_type("d"), table.version) == (F16, version)


def test_what_a_device_chose_before_it_joined_yields_to_the_room():
    table = ListTable(node_id(1))
    table.merge_settings({"d": ModelSettings(table.new_setting(F16, wall=900))})
    table.move(node_id(2))
    table.merge_settings({"d": ModelSettings(Setting(5, Q8))})
    assert table.kv_type("d") == Q8


def test_the_released_form_of_a_kv_type_is_written_and_read():
    settings = {"d": ModelSettings(Setting(7, Q8)), "e": ModelSettings(Setting(8, F16))}
    released = kv_choices_of(settings)
    assert msgspec.to_builtins(released) == {"d": {"stamp": 7, "q8": True}, "e": {"stamp": 8, "q8": False}}
    assert with_kv_choices({}, released) == with_kv_choices(settings, released) == settings


@pytest.mark.parametrize(("stamp", "holds"), [(6, F16), (7, Q8), (8, Q8)])
def test_two_forms_of_a_kv_type_are_ordered_as_released_nodes_order_them(stamp, holds):
    joined = with_kv_choices({"d": ModelSettings(Setting(7, F16))}, {"d": KvChoice(stamp, q8=True)})
    assert joined["d"].kv_type.value == holds


def test_a_later_versions_record_is_read_and_its_kv_type_passed_on():
    later = {"kv_type": {"stamp": 7, "value": "q4"}, "other": {"stamp": 9, "value": "on"}}
    table = ListTable(node_id(1))
    table.merge_settings({"d": msgspec.convert(later, ModelSettings)})
    assert (table.kv_type("d"), table.settings["d"].kv_type) == (F16, Setting(7, "q4"))


def test_a_setting_is_a_new_choice_only_when_it_has_changed():
    own = LocalListState()
    starts = [(1, Q8, "m"), (2, Q8, "m"), (3, F16, "m"), (4, F16, "other")]
    assert [own.note_kv_setting(Setting(at, kv_type), model).stamp for at, kv_type, model in starts] == [1, 1, 3, 4]
    assert own.kv_setting == KvChoice(4, q8=False)
    assert own.note_kv_setting(None, "other") is None


@pytest.mark.parametrize("kv_type", [F16, Q8])
def test_an_advert_names_only_a_type_that_is_not_the_default(kv_type):
    advert = member(1, kv_type).advert
    assert advert_untrusted(encode_advert(advert), node_id(1), 1, 1) == advert
    assert ("q" in msgpack.unpackb(encode_advert(advert))) == (kv_type == Q8)


def test_a_node_of_another_type_has_neither_layers_nor_memory_in_a_models_view():
    room = Roster(node_id(1))
    room.set_self(member(1, Q8).advert)
    room.set_peers([member(2, Q8, FRONT), member(3, F16, BACK)])
    view = Roster(node_id(1))
    view.follow(room, "d", kv_type=Q8)
    assert [each.node_id for each in view.directory.holders("d")] == [node_id(2)]
    assert view.directory.get(node_id(3)).advert.capability.capacity_mb == 0
    assert [view.has_other_kv_type(node_id(number)) for number in (2, 3, 4)] == [False, True, False]


@pytest.mark.parametrize(
    ("owned", "relayed", "other_entries", "waited_s", "step"),
    [
        (1, 0, False, 600, Retirement.FINISHING),
        (0, 0, True, 600, Retirement.RELAYING),
        (0, 1, False, 600, Retirement.WITHDRAWN),
        (0, 0, False, 0, Retirement.DONE),
        (1, 1, True, FINISH_TIMEOUT_S, Retirement.DONE),
    ],
)
def test_an_outdated_host_stays_while_an_answer_may_need_it(owned, relayed, other_entries, waited_s, step):
    assert retirement(owned=owned, relayed=relayed, other_entries=other_entries, waited_s=waited_s) is step


def holds(change, now, *members):
    change.see(list(members), Q8, now, judged=True, is_ready_here=True)
    return change.holds_requests


def test_requests_wait_until_the_new_type_has_every_layer():
    change = KvChange(was_loaded=True, progressed_at=0)
    for now in (0, 600):
        assert holds(change, now, member(1, Q8, FRONT), member(2, F16, BACK))
    for now in (601, 900):
        assert holds(change, now, member(1, Q8, FRONT), member(2, Q8, loading=Loading(BACK, "loading", 0.5)))
    assert not holds(change, 901, member(1, Q8, FRONT), member(2, Q8, BACK), member(3, F16))


def test_they_wait_neither_for_an_unloaded_model_nor_long_for_layers_that_nobody_takes():
    assert not holds(KvChange(was_loaded=False, progressed_at=0), 0, member(1, Q8))
    change = KvChange(was_loaded=True, progressed_at=0)
    assert [holds(change, now, member(1, Q8, FRONT)) for now in (0, LOAD_START_TIMEOUT_S)] == [True, False]


@pytest.mark.parametrize(("width", "why"), [(64, ""), (80, "its heads have 80 values, which is no multiple of 32")])
def test_a_head_must_be_whole_blocks(width, why):
    sizes = {"llama.block_count": 2, "llama.attention.head_count": 4, "llama.embedding_length": 4 * width}
    assert why_no_q8({"general.architecture": "llama", **sizes}) == why


def test_the_doctor_offers_q8_only_for_a_short_context_on_nodes_that_have_it():
    spec = replace(HashModel(2).spec, digest="d", dtype="Q8_0", kv_bytes_per_token_layer=1024, context=131_072)

    def longer(**offer):
        return context_with_q8(Directory(node_id(1)).replace([member(1, F16, spec.whole, **offer)]), spec)

    assert longer(kv_tokens=40_000) == longer(kv_tokens=4032, capability_version=3) == 0
    model = OwnModel(model="m", state=ModelState.READY, context_length=4032, context_with_q8=longer(kv_tokens=4032))
    assert "about 7616" in short_context(model).remedy
    assert short_context(model).command == "meshd run m --kv-type q8"


@pytest.mark.parametrize(("in_windows", "is_refused"), [(64, False), (96, True)])
def test_q8_needs_all_heads_rotated_or_none(in_windows, is_refused):
    sizes = {"head_count": 4, "key_length": 128, "value_length": 128, "key_length_swa": in_windows, "sliding_window": 8}
    metadata = {f"gemma3.attention.{key}": size for key, size in sizes.items()}
    why = why_no_q8({"general.architecture": "gemma3", "gemma3.block_count": 6, **metadata})
    assert ("differ in width" in why) == is_refused
