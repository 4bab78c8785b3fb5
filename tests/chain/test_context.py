"""When the announced context follows a loss of memory."""

from dataclasses import replace

import pytest

from meshd.chain.context import CONTEXT_HOLD_S, AnnouncedContext, context_after_failure, context_without
from meshd.directory import Directory, Member
from meshd.models.sizes.kv_budget import kv_bytes_for, tokens_held
from meshd.vocabulary import (
    CAPABILITY_VERSION,
    FIRST_SPARE_GENERATION,
    MB,
    LayerRange,
    NodeStatus,
    Offer,
    Residence,
    Spare,
)
from tests.fakes.adverts import advert_with
from tests.planning.specs import advert, node, spec

OTHER = Offer("other", "e", "bf16", num_layers=1, layers=LayerRange(0, 1))
EVICTABLE = replace(OTHER, capability_version=CAPABILITY_VERSION, residence=Residence(movable=True))


def room(tokens, *others, lasting=0, capacity_mb=1000):
    """Return a lone node with a spare, which holds ``tokens`` beside the ``others`` models."""
    own = advert(1, capacity_mb, (0, 30))
    offer = replace(own.offer, kv_tokens=tokens, lasting_tokens=lasting, spares=(Spare(LayerRange(0, 1)),))
    return Directory(node(1)).replace([Member(replace(own, offers=(offer, *others)), admitted=True)])


def lengths(*rooms):
    announced = AnnouncedContext(lambda: 0)
    return [announced.tokens(each, spec(), now) for now, each in enumerate(rooms)]


def test_another_model_shortens_the_context_at_once_but_not_by_what_a_spare_has_borrowed():
    assert lengths(room(2048), room(1800, OTHER)) == [2048, 1800]
    assert lengths(room(2048), room(1000), room(869, OTHER)) == [2048, 2048, 2048]


def replicas(layers, *others, tokens=2048):
    """Return a room of a small replica, and a large node with these ``layers`` and ``others`` beside them."""
    small, large = advert(1, 1000, (0, 30)), advert(2, 2000, (0, 30))
    spares = (Spare(LayerRange(0, 1), FIRST_SPARE_GENERATION),)
    adverts = (
        replace(small, offers=(replace(small.offer, kv_tokens=1000),)),
        replace(large, offers=(replace(large.offer, kv_tokens=tokens, layers=layers, spares=spares), *others)),
    )
    return Directory(node(1)).replace([Member(each, admitted=True) for each in adverts])


def test_a_replica_that_another_model_has_evicted_is_not_awaited():
    assert lengths(replicas(LayerRange(0, 30)), replicas(None), replicas(None, OTHER)) == [2048, 2048, 1000]


def test_a_replica_that_has_crashed_beside_a_new_model_is_awaited():
    lending = replicas(LayerRange(0, 30), tokens=1500), replicas(LayerRange(0, 30), OTHER, tokens=1500)
    assert lengths(replicas(LayerRange(0, 30)), *lending, replicas(None, OTHER)) == [2048] * 4


def halves(state, tokens, *others):
    front, back = advert(1, 1000, (0, 15)), advert(2, 1000, (15, 30))
    front = replace(front, offers=(replace(front.offer, kv_tokens=tokens, lasting_tokens=tokens), *others))
    back = replace(back, offers=(replace(back.offer, kv_tokens=2048),))
    return Directory(node(1)).replace([Member(front, admitted=True), Member(back, state=state, admitted=True)])


def test_a_model_that_moves_in_from_a_silent_node_does_not_shorten_the_context():
    failing = halves(NodeStatus.SUSPECT, 1500, OTHER), halves(NodeStatus.DEAD, 1500, OTHER)
    returned = halves(NodeStatus.ALIVE, 1500, OTHER)
    assert lengths(halves(NodeStatus.ALIVE, 2048), *failing, returned) == [2048, 2048, 2048, 1500]


def test_the_context_outlasts_a_failure_while_a_model_that_has_moved_in_can_be_evicted():
    announced, returned = AnnouncedContext(lambda: 0), halves(NodeStatus.ALIVE, 1500, EVICTABLE)
    rooms = (halves(NodeStatus.ALIVE, 2048), 0), (halves(NodeStatus.DEAD, 1500, EVICTABLE), 1), (returned, 2)
    assert [announced.tokens(each, spec(), now) for each, now in rooms] == [2048] * 3
    assert announced.tokens(returned, spec(), CONTEXT_HOLD_S) == 2048
    assert announced.tokens(returned, spec(), CONTEXT_HOLD_S + 1) == 1500


def test_a_node_that_has_restarted_keeps_the_length_that_it_learnt_from_a_peer():
    def with_peer(directory, held):
        return directory.replace([*directory.members.values(), Member(advert_with(advert(3, 0), held_context=held))])

    healthy, broken = halves(NodeStatus.ALIVE, 1500), halves(NodeStatus.DEAD, 1500)
    assert lengths(with_peer(healthy, 2048), with_peer(broken, 2048), with_peer(broken, 0)) == [2048] * 3


def test_a_model_that_can_be_evicted_shortens_the_context_of_a_healthy_room_at_once():
    assert lengths(halves(NodeStatus.ALIVE, 2048), halves(NodeStatus.ALIVE, 1500, EVICTABLE)) == [2048, 1500]


@pytest.mark.parametrize(
    ("other", "waits"),
    [(EVICTABLE, True), (replace(EVICTABLE, capability_version=5), False), (replace(EVICTABLE, residence=None), False)],
)
def test_a_long_request_waits_only_for_a_model_that_its_node_will_evict(other, waits):
    shortage = AnnouncedContext(lambda: 0).shortage(halves(NodeStatus.ALIVE, 1500, other), spec(), 2000, 0.0)
    assert (shortage.is_passing, shortage.awaits_eviction) == (waits, waits)


def test_a_long_request_does_not_wait_for_an_eviction_that_would_leave_another_node_too_small():
    shortage = AnnouncedContext(lambda: 0).shortage(halves(NodeStatus.ALIVE, 1500, EVICTABLE), spec(), 2100, 0.0)
    assert not shortage.awaits_eviction


def test_the_context_is_held_only_as_far_as_it_can_return():
    borrowed = room(1000, lasting=2048), room(869, lasting=1800), room(1800, lasting=1800)
    assert lengths(room(2048, lasting=2048), *borrowed) == [2048, 2048, 1800, 1800]


def test_the_context_is_not_held_beyond_what_a_new_route_can_hold():
    def shards(front_end):
        def holder(number, layers, tokens, spares=()):
            offered = advert_with(advert(number, 1000, layers), kv_tokens=tokens, lasting_tokens=tokens, spares=spares)
            return Member(offered, admitted=True)

        front = holder(1, (0, front_end), 2048, (Spare(LayerRange(15, 30), FIRST_SPARE_GENERATION),))
        return Directory(node(1)).replace([front, holder(2, (0, 15), 1800), holder(3, (15, 30), 2048)])

    assert lengths(shards(15), shards(10)) == [2048, 1800]


def test_a_request_waits_for_the_plan_when_the_only_holder_of_its_model_falls_silent():
    silent = Member(replace(room(2048).me.advert, node_id=node(2)), state=NodeStatus.SUSPECT, admitted=True)
    directory = Directory(node(1)).replace([Member(advert(1, 1000), admitted=True), silent])
    shortages = (AnnouncedContext(lambda n=planned: n).shortage(directory, spec(), 100, 0.0) for planned in (0, 2048))
    assert [each.is_planned for each in shortages] == [False, True]


def test_an_older_node_that_returns_with_less_memory_shortens_the_context_at_once():
    smaller, lending = room(1984, capacity_mb=990), room(1000, capacity_mb=990)
    assert lengths(room(2048), smaller, lending) == [2048, 1984, 1984]


def test_a_request_that_is_too_long_for_a_sleeping_spare_learns_the_reason():
    own = advert(1, 1000, (20, 30))
    offer = replace(
        own.offer, kv_tokens=1000, spares=(Spare(LayerRange(0, 20), FIRST_SPARE_GENERATION, kv_tokens=400),)
    )
    survivor = Directory(node(1)).replace([Member(replace(own, offers=(offer,)), admitted=True)])
    announced = AnnouncedContext(lambda: 0)
    assert announced.shortage(survivor, spec(), 400, 0.0) is None
    assert "hold only 400 tokens" in announced.shortage(survivor, spec(), 401, 0.0).why


def test_the_surviving_context_counts_the_worker_of_each_spare():
    def after_failure(awake_tokens):
        front, back = advert(1, 1000, (0, 20)), advert(2, 1000, (20, 30))
        parts = enumerate((LayerRange(0, 10), LayerRange(10, 20)), FIRST_SPARE_GENERATION)
        spares = tuple(Spare(layers, generation, kv_tokens=1500) for generation, layers in parts)
        whole = (Spare(LayerRange(20, 30), FIRST_SPARE_GENERATION, kv_tokens=2048),)
        adverts = (
            replace(front, offers=(replace(front.offer, kv_tokens=2048, spares=whole),)),
            replace(back, offers=(replace(back.offer, kv_tokens=2048, spares=spares, awake_tokens=awake_tokens),)),
        )
        members = [Member(each, admitted=True) for each in adverts]
        return context_after_failure(Directory(node(1)).replace(members), spec().digest, 30, spec())[0]

    assert (after_failure(0), after_failure(400)) == (1000, 400)


@pytest.mark.parametrize("kv_mb", [20, 60, 150])
def test_an_older_standby_holds_the_surviving_context_with_half_of_its_kv_memory(kv_mb):
    model = replace(spec(), dtype="Q8_0", context=1 << 20)
    on_disk, own = LayerRange(0, 20), LayerRange(20, 30)
    older = advert(1, 1000, (20, 30))
    spares = (Spare(on_disk, FIRST_SPARE_GENERATION),)
    offer = replace(older.offer, kv_tokens=tokens_held(model, own, kv_mb * MB), spares=spares)
    adverts = replace(older, offers=(offer,)), advert(2, 1000, (0, 20))
    directory = Directory(node(1)).replace([Member(each, admitted=True) for each in adverts])
    tokens = context_without(directory, model.digest, 30, {node(2)}, model)
    needed_mb = sum(kv_bytes_for(model, layers, tokens) for layers in (own, on_disk)) / MB
    assert 0.4 * kv_mb < needed_mb <= 0.5 * kv_mb
