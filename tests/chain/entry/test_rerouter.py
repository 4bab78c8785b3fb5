"""The error with which a request ends names the cause of its wait."""

from unittest.mock import MagicMock

from meshd.chain.context import KvShortage
from meshd.chain.entry.rerouter import Rerouter
from meshd.chain.messages import LossReason
from meshd.vocabulary import LayerRange

WHOLE = (LayerRange(0, 8),)


def test_a_response_that_outgrew_the_survivors_says_so_even_while_they_reload():
    replacements = MagicMock(**{"awaits_spares.return_value": False, "around.return_value.missing": WHOLE})
    replicas = MagicMock(**{"pending.return_value": False, "loads.return_value": {}})
    shortage = KvShortage("the nodes that are left hold only 945 tokens", is_passing=False)
    rerouter = Rerouter(
        MagicMock(num_layers=8),
        MagicMock(computed_at=0.0, stall_s=60.0),
        replicas,
        replacements,
        (),
        shortage=lambda _tokens: shortage,
        spare_start_s=lambda _missing: 0.0,
    )
    assert rerouter.wait((), frozenset(), LossReason.FULL, WHOLE, 0.0) is None
    replacements.full.return_value = False
    assert shortage.why in rerouter.retry(rerouter.stuck, (), 50.0).message

    rerouter.next_token()
    assert "no live replica" in rerouter.wait((), frozenset(), LossReason.RESET, WHOLE, 51.0).message
