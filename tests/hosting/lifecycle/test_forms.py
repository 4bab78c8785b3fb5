"""A model that released versions run only whole keeps its digest when it is divided, and the two forms stay apart."""

from dataclasses import replace

import msgpack
import pytest

from meshd.directory import Member, Roster
from meshd.gossip.messages.adverts import advert_untrusted, encode_advert
from meshd.hosting.lifecycle.forms import drops_whole_form
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import digest_of, format_of, read_manifest, write_manifest
from meshd.models.gguf.architectures import Survey
from meshd.models.gguf.division import Division, HiddenStream
from meshd.models.gguf.reader import open_gguf
from meshd.models.hash_model import parse_hash_model
from meshd.models.sharing.fetch import holders
from meshd.models.storage.store import ModelStore
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import Advert, Capability, LayerRange, Offer, Residence
from tests.chain.room import node_id
from tests.models.tiny_gguf import HIDDEN, keep_gguf, tiny_gguf

WHOLE = Survey((1, 1), (0, 0))
DIVIDED = replace(WHOLE, stride=1, division=Division((1,), (HiddenStream("l_out", HIDDEN),), kept=(0,)))
LAYERS = LayerRange(0, 1)
OFFER = Offer("m", "d", num_layers=2, layers=LAYERS, residence=Residence(movable=True, layers=LAYERS), divided=True)


def installed(root, survey, warn=print):
    store = ModelStore(root)
    with store.new_folder() as folder:
        keep_gguf(open_gguf(tiny_gguf(root / "tiny.gguf", layers=2)), folder)
        write_manifest(folder, make_manifest(folder, "tiny", "gguf:tiny", survey=survey))
        (folder / QSPEC_FILE).write_text(repr(survey))
        return store.install(folder, "tiny", warn)


def advert_of(*offers):
    return Advert(node_id(2), "n2", 1, 1, (), offers=offers, capability=Capability(capacity_mb=900), entry=True)


def test_both_forms_have_one_digest_and_one_becomes_the_other(tmp_path):
    whole = installed(tmp_path / "whole", WHOLE)
    divided = installed(tmp_path / "divided", DIVIDED)
    assert whole.spec.digest == divided.spec.digest
    assert (format_of(whole.manifest), format_of(divided.manifest)) == (3, 5)
    store = ModelStore(tmp_path / "whole")
    store.change_form(whole.spec.digest, divided.manifest)
    assert (store.get("tiny").manifest, whole.qspec.exists()) == (divided.manifest, False)


def test_a_pull_leaves_a_stored_model_its_form_and_its_qspec(tmp_path):
    warnings = []
    before = installed(tmp_path, WHOLE)
    after = installed(tmp_path, DIVIDED, warnings.append)
    assert (after.manifest, after.qspec.read_text()) == (before.manifest, repr(WHOLE))
    assert "stays whole" in warnings[0]


def test_a_manifest_whose_digest_covers_its_division_opens(tmp_path):
    made = installed(tmp_path, DIVIDED).manifest
    digest = digest_of(made.config_sha256, made.tokenizer_sha256, made.tensors, made.spec.dtype, DIVIDED)
    earlier = replace(made, spec=replace(made.spec, digest=digest), divided=False)
    write_manifest(tmp_path, earlier)
    assert (read_manifest(tmp_path), format_of(earlier)) == (earlier, 4)


def test_concealed_layers_and_memory_are_only_in_a_key_that_released_nodes_ignore():
    first = replace(OFFER, concealed=True, own_capability=Capability(capacity_mb=900))
    advert = advert_of(first, replace(first, digest="e"))
    assert advert_untrusted(encode_advert(advert), node_id(2), 1, 1) == advert
    keys = msgpack.unpackb(encode_advert(advert))
    del keys["H"]
    seen = advert_untrusted(msgpack.packb(keys), node_id(2), 1, 1)
    assert (seen.offer.assigned, seen.capability.capacity_mb, seen.entry) == (None, 0, True)


def test_the_whole_form_goes_only_if_none_of_its_nodes_can_hold_it_beside_the_reserve():
    spec = parse_hash_model("hash:8,layer_mb=100").spec
    free = advert_of(Offer("m", "d"))
    assert drops_whole_form(spec, [free], free.node_id, ElectionSettings())
    assert not drops_whole_form(spec, [free], free.node_id, ElectionSettings(kv_reserve=0.1))
    assert not drops_whole_form(spec, [free], node_id(1), ElectionSettings()), "its own capacity is not known yet"
    assert not drops_whole_form(spec, [free, advert_of(OFFER)], free.node_id, ElectionSettings())


def test_a_new_node_asks_first_for_the_divided_form():
    room = Roster(node_id(1))
    whole = replace(advert_of(replace(OFFER, divided=False)), node_id=node_id(3))
    room.set_peers([Member(whole, rtt_ms=1), Member(advert_of(OFFER), rtt_ms=9)])
    assert [each.advert.offer.divided for each in holders(room.build(), "d")] == [True, False]


@pytest.mark.parametrize("ours", [False, True])
@pytest.mark.parametrize("theirs", [False, True])
def test_only_a_node_of_the_same_form_holds_layers_or_has_memory(ours, theirs):
    room = Roster(node_id(1))
    room.set_peers([Member(advert_of(replace(OFFER, divided=theirs)))])
    view = Roster(node_id(1))
    view.follow(room, "d", divided=ours)
    (peer,) = view.directory.peers
    assert peer.routable == bool(peer.advert.capability.capacity_mb) == (ours == theirs)
