"""What `meshd hive` says about nodes that cannot run a model's architecture."""

from types import SimpleNamespace

from meshd.gossip.room_list.messages import NodeReport
from meshd.hosting.room_list.left_out import LeftOut
from meshd.status.model import Reason, ReasonCode


def test_each_node_that_lacks_an_architecture_gets_its_own_remedy():
    lack = Reason(ReasonCode.NO_ENGINE, "its llama.cpp lacks the architecture")
    reports = {
        "chosen": NodeReport(unpinned=("novel",)),
        "pinned": NodeReport(unpinned=("novel",)).with_reasons({"novel": lack}),
        "joining": NodeReport(unpinned=()),
        "released": NodeReport(),
    }
    members = [(SimpleNamespace(node_id=name), report) for name, report in reports.items()]
    left_out = LeftOut(SimpleNamespace(directory=SimpleNamespace(label=str)), SimpleNamespace(reports=lambda: members))
    reasons = left_out.without_architecture("novel")
    assert "`meshd upgrade` there" in reasons.pop("released").text
    assert reasons == {"pinned": lack}
    assert left_out.without_architecture("usual") == {}
