"""A silent member is awaited and called for a while; one whose device refuses connections is not."""

from itertools import pairwise

from meshd.gossip.state import Check, SendDatagram
from meshd.vocabulary import NodeStatus
from tests.gossip.cores import SETTINGS, met, word
from tests.sim.gossip_net import endpoint, node_id

SILENT = node_id(1)
SUSPECTED_AT = 0.2
HOPE_ENDS = SUSPECTED_AT + SETTINGS.hiccup_s


def suspecting():
    core = met(1)
    core.lost(SILENT, SUSPECTED_AT)
    return core


def run_until(core, end):
    """Return the effects of the core's timers, each with its time."""
    effects = []
    while (now := core.deadline()) <= end:
        effects += [(now, effect) for effect in core.tick(now)]
    return effects


def test_a_member_that_is_called_dead_is_awaited_and_called_until_the_hope_ends():
    core = suspecting()
    effects = run_until(core, HOPE_ENDS - 0.01)
    member = core.members(HOPE_ENDS - 0.01)[1]
    assert (member.state, member.awaited, member.is_here) == (NodeStatus.DEAD, True, True)
    calls = [at for at, effect in effects if isinstance(effect, SendDatagram) and effect.to == endpoint(1)]
    assert max(later - earlier for earlier, later in pairwise([*calls, HOPE_ENDS])) <= 1.5 * SETTINGS.recall_s
    assert any(isinstance(effect, Check) and at > 4.0 for at, effect in effects), "its process may have ended meanwhile"
    member = core.members(HOPE_ENDS)[1]
    assert not member.is_here
    assert member.may_return


def test_a_refusal_ends_the_hope_until_the_member_is_heard():
    core = suspecting()
    core.refused(SILENT, 0.3)
    member = core.members(0.3)[1]
    assert (member.state, member.awaited, member.may_return) == (NodeStatus.SUSPECT, False, False)
    core.receive(word(1, incarnation=1), SILENT, endpoint(1), 0.4)
    assert core.members(0.4)[1].may_return
