"""The error with which a request ends names the cause of its wait."""

from unittest.mock import MagicMock

from meshd.chain.context import KvShortage
from meshd.chain.entry.rerouter import Rerouter
from meshd.chain.messages import LossReason
from meshd.vocabulary import LayerRange

WHOLE = (LayerRange(0, 8),)


SHORTAGE = KvShortage("the nodes that are left hold only 945 tokens", is_passing=False)


def rerouter_with(replacements, shortages):
    """The last of ``shortages`` is the current one."""
    return Rerouter(
        MagicMock(num_layers=8, begun=False),
        MagicMock(computed_at=0.0, stall_s=60.0),
        MagicMock(**{"pending.return_value": False, "loads.return_value": {}}),
        replacements,
        (),
        shortage=lambda _tokens: shortages[-1],
        spare_start_s=lambda _missing: 0.0,
    )


def test_a_response_that_outgrew_the_survivors_says_so_even_while_they_reload():
    replacements = MagicMock(**{"awaits_spares.return_value": False, "around.return_value.missing": WHOLE})
    rerouter = rerouter_with(replacements, [SHORTAGE])
    assert rerouter.wait((), frozenset(), LossReason.FULL, WHOLE, 0.0) is None
    replacements.full.return_value = False
    assert SHORTAGE.why in rerouter.retry(rerouter.stuck, (), 50.0).message

    rerouter.next_token()
    assert "no live replica" in rerouter.wait((), frozenset(), LossReason.RESET, WHOLE, 51.0).message


def test_a_request_gets_no_429_at_the_moment_when_the_memory_returns():
    def refusals(rerouter, most):
        return next((n for n in range(most) if rerouter.wait((), frozenset(), LossReason.FULL, WHOLE, 0.0)), most)

    patience = refusals(rerouter_with(MagicMock(), [SHORTAGE]), 1000)
    shortages = [SHORTAGE]
    rerouter = rerouter_with(MagicMock(), shortages)
    assert refusals(rerouter, patience) == patience < 1000
    shortages.append(None)
    assert refusals(rerouter, 1000) == patience
