"""The choice of a partner for tensor parallelism."""

from meshd.directory import Directory, Member
from meshd.hosting.replica.pairing import partners
from meshd.vocabulary import Advert, LayerRange, NodeId, NodeStatus, Offer


def member(name, layers, *, arith="a", digest="d", draining=False, **more):
    offer = Offer("m", digest, "Q8_0", arith, 30, LayerRange.parse(layers))
    return Member(
        Advert(NodeId(name), name, 1, 1, (), offers=(offer,), draining=draining), **{"admitted": True, **more}
    )


def chosen(*members):
    found = partners(Directory(NodeId("me")).replace(members))
    return [(peer.node_id, str(layers)) for peer, layers in found]


def test_the_replica_with_most_common_layers_comes_first_then_the_nearest():
    peers = (
        member("far", "0..30", rtt_ms=3.0),
        member("part", "15..30", rtt_ms=0.2),
        member("near", "0..20", rtt_ms=1.0),
    )
    assert chosen(member("me", "5..20"), *peers) == [("near", "5..20"), ("far", "5..20"), ("part", "15..20")]


def test_only_living_proven_replicas_with_the_same_bits_count():
    unfit = (
        member("behind", "15..30"),
        member("arith", "0..15", arith="b"),
        member("model", "0..15", digest="e"),
        member("unproven", "0..15", admitted=None),
        member("suspect", "0..15", state=NodeStatus.SUSPECT),
        member("leaving", "0..15", draining=True),
    )
    assert chosen(member("me", "0..15"), *unfit) == []
    assert chosen(member("fit", "0..15")) == []
