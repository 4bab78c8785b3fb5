"""What users are told while a model's trial run is blocked."""

import msgspec
import pytest

from meshd.cli.shared.load_wait import _on_trial
from meshd.status.documents import HiveDocument
from meshd.status.reader import read
from meshd.status.trial_obstacles import trial_obstacles
from tests.status.doctor.documents import findings, hive


def test_a_full_disk_is_named_instead_of_advice_to_wait():
    room = hive(
        status="broken: layers 15..30 missing",
        missing=[[15, 30]],
        arriving=[{"layers": [15, 30], "progress": 1.0}],
        no_trial=msgspec.to_builtins(trial_obstacles({"n1": "partial", "n2": "full"}, is_running=False)),
    )
    cause, gap = findings(of=room)
    assert (cause.code, cause.severity, cause.nodes) == ("unproven_model", "error", ("n2",))
    assert cause.text == "n2 cannot verify the model: its disk is full"
    assert "free disk space" in gap.remedy
    assert _on_trial("tiny", read(HiveDocument, room)).stage == cause.text


@pytest.mark.parametrize(
    ("code", "is_running", "shown"), [("partial", False, 1), ("partial", True, 0), ("of a later version", True, 1)]
)
def test_a_node_with_some_layers_is_reported_only_if_nobody_records(code, is_running, shown):
    assert len(trial_obstacles({"n1": code}, is_running=is_running)) == shown


def test_a_model_that_failed_its_trial_run_is_not_summarised_as_healthy():
    obstacles = msgspec.to_builtins(trial_obstacles({"n1": "refused"}, is_running=False))
    assert read(HiveDocument, hive(no_trial=obstacles)).summary == "unverified on n1"
    broken = hive(status="broken: layers 15..30 missing", missing=[[15, 30]], no_trial=obstacles)
    assert read(HiveDocument, broken).summary == broken["status"]
