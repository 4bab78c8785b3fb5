"""What a node reports and what the commands print, held by golden files for each state of `tests.status.rooms`.

``NAME.json`` has the documents as the third release sends them, so the commands are also tried on a node of that release. A node
may send `ADDED` fields beside them. ``python -m tests.status.test_golden NAME`` records a state.
"""

import json
import sys
from functools import cache

import pytest

from meshd.status.documents import StatusDocument
from meshd.status.reader import read
from meshd.status.translator import status_in
from tests.status.commands import printed
from tests.status.golden_files import GOLDEN, golden
from tests.status.rooms import ROOMS, reported

ADDED = {"reason_code", "damage", "spare", "spare_token_ms", "spare_replicas", "without", "from_disk"}
ADDED |= {"placement", "gpus", "ram_mb_per_s", "loaded", "no_spare", "disk_mb", "disk_free_mb", "kv_type"}
ADDED |= {"reading", "last_read", "agent_requests", "context_after_failure"}
ADDED |= {"cache_disk_mb", "ready_in_s", "spares", "trial", "link_bytes_per_s", "memory", "room_url"}
WIDTH = 150

live = cache(reported)


def without_added(value, added=ADDED):
    if isinstance(value, dict):
        return {key: without_added(item, added) for key, item in value.items() if key not in added}
    if isinstance(value, list):
        return [
            without_added(item, added) for item in value if not (isinstance(item, dict) and item.get("code") in added)
        ]
    return value


def as_text(value, indent=""):
    """JSON with a line for each field, except in what fits one line."""
    line = json.dumps(value)
    if len(line) <= WIDTH or not isinstance(value, dict | list):
        return line
    inner = indent + " "
    if isinstance(value, list):
        return "[\n" + ",\n".join(inner + as_text(item, inner) for item in value) + f"\n{indent}]"
    fields = (f"{inner}{json.dumps(key)}: {as_text(item, inner)}" for key, item in value.items())
    return "{\n" + ",\n".join(fields) + f"\n{indent}}}"


def printed_as_for_older(name):
    """What the commands print, but for the reasons and the estimates that an older node does not know."""
    return printed(without_added(live(name), {"no_spare", "ready_in_s", "link_bytes_per_s"}))


@pytest.mark.slow
@pytest.mark.parametrize("name", ROOMS)
def test_the_documents(name):
    assert as_text(without_added(live(name))) + "\n" == golden(f"{name}.json")


@pytest.mark.parametrize("name", ROOMS)
def test_the_commands(name):
    assert printed_as_for_older(name) == golden(f"{name}.txt")


def test_a_question_that_waits_shows_the_prompts_progress():
    documents = json.loads(golden("one_device.json"))
    status = documents["/status"]
    status["reading"] = [
        {"request": "a", "model": status["model"], "tokens": 800, "read": 200, "cached": 0, "eta_s": 170}
    ]
    assert "processing a prompt, 200 of 800 tokens (25%), about 3 min left" in printed(documents)


def test_hive_and_doctor_say_why_a_node_keeps_no_spare():
    outputs = printed(live("too_small_for_a_layer")).split("$ meshd ")
    assert "n1 keeps no backup layers on disk: --spare-disk-mb is 0" in next(
        each for each in outputs if each.startswith("hive")
    )
    assert any("warning: n1 keeps no backup layers on disk: --spare-disk-mb is 0" in each for each in outputs)


@pytest.mark.parametrize("name", ROOMS)
def test_the_commands_at_an_older_node(name):
    assert printed(json.loads(golden(f"{name}.json"))) == golden(f"{name}.txt")


@pytest.mark.parametrize("name", ROOMS)
def test_an_older_nodes_sentence_means_what_todays_code_means(name):
    older = json.loads(golden(f"{name}.json"))["/status"]
    today = read(StatusDocument, live(name)["/status"]).judged
    for translated in (read(StatusDocument, older).judged, status_in(older)):
        assert (translated.is_settled, translated.is_starting) == (today.is_settled, today.is_starting)
        assert translated.reason.code in (today.reason.code, "other")


if __name__ == "__main__":
    for name in sys.argv[1:]:
        (GOLDEN / f"{name}.json").write_text(as_text(without_added(live(name))) + "\n", encoding="utf-8")
        (GOLDEN / f"{name}.txt").write_text(printed_as_for_older(name), encoding="utf-8")


@pytest.mark.parametrize("name", ["fetching", "fetching_for_the_list"])
def test_run_tells_the_nodes_estimate(name):
    assert "download 40 %, ready in about 35 s" in printed(live(name))
