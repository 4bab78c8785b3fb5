"""What ``meshd run`` offers, and how long it waits for what."""

from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from meshd.cli.models.choices import choices
from meshd.cli.models.run_model import Launch
from meshd.cli.models.stop import _left_behind
from meshd.cli.shared.bring_up import _on_node, bring_up
from meshd.cli.shared.load_wait import DOWNLOAD_S, ELECTION_S, STALL_S, waiting_for
from meshd.cli.shared.reports import model_among
from meshd.hosting.sized_model import SizedModel
from meshd.status.documents import HiveDocument, ModelEntry, OwnModel, StatusDocument
from meshd.status.reader import read
from meshd.vocabulary import MB, LayerRange
from tests.cli.resources import resources
from tests.status.doctor import documents as sound


def test_offers_follow_memory_and_engines():
    def fits(*engines):
        found = {each.name: each.fits for each in choices(resources(set(engines), 3000, 5000), [], {})}
        return [found[name] for name in ("smollm2-135m", "qwen3-4b", "qwen3-8b")]

    assert fits("torch") == ["this device", "the room", "7.4 GB short"]
    assert fits("llama") == ["this device", "this device", "the room"]
    assert fits()[1] == "after meshd install gguf"


@pytest.mark.parametrize(
    ("engines", "weights_mb", "best"),
    [
        ({"llama"}, [60_000, 60_000], "qwen3.8-flash-next"),
        ({"llama"}, [12_000, 12_000], "qwen3.8:27b"),
        ({"llama"}, [12_000], "gemma4:12b"),
        ({"llama"}, [1500, 1500], "qwen3.5:4b"),
        ({"llama"}, [120], "smollm2-135m"),
        ({"llama"}, [50], "smollm2-135m"),
        ({"torch"}, [12_000], "qwen3-4b"),
        (set(), [6000], "qwen3.5:9b"),
    ],
)
def test_the_menu_begins_with_the_best_model_that_fits_and_ends_with_the_largest(engines, weights_mb, best):
    found = choices(resources(engines, *weights_mb), [], {})
    assert found[0].name == best
    short = [each for each in found if "short" in each.fits]
    assert found[len(found) - len(short) :] == sorted(short, key=lambda each: each.size_mb)


def test_a_question_without_any_model_starts_no_long_download(tmp_path, monkeypatch):
    monkeypatch.setattr(Launch, "resources", lambda _: resources({"llama"}, 30_000))
    with ExitStack() as stack:
        assert Launch(stack, tmp_path, [], [])._default() == "smollm2-135m"


def test_what_is_there_is_offered_first_and_once():
    found = choices(
        resources({"torch"}, 100),
        ["Qwen/Qwen3-8B-GGUF:Q4_K_M"],
        {"mine": SizedModel.estimated("mine", 50 * MB, "torch")},
    )
    assert [each.name for each in found if each.runs] == [found[0].name, "mine"]
    assert "qwen3-8b" not in [each.name for each in found]


def test_a_model_that_cannot_answer_is_not_offered_as_served():
    found = choices(
        resources({"llama"}, 224),
        ["large", "torn"],
        {"large": SizedModel.estimated("large", 367 * MB, "llama")},
        {"large": None, "torn": 9},
    )
    assert [(each.runs, each.fits, each.note) for each in found[:2]] == [
        (False, "143 MB short", "cannot answer"),
        (False, "see `meshd doctor`", "cannot answer"),
    ]


def test_unloading_says_whether_the_other_nodes_have_every_layer():
    own, first, last = (
        ModelEntry(model="m", state="ready", layers=LayerRange(*ends)) for ends in ((0, 17), (0, 15), (15, 32))
    )
    assert "no longer serve" in (said := _left_behind(own, {"n2": last}))
    assert "layers 0..15." in said
    assert "still runs on n2, n3" in _left_behind(own, {"n2": last, "n3": first})


BROKEN = sound.hive(status="broken", num_layers=10, missing=[[2, 10]])
COMING = {**BROKEN, "arriving": [{"layers": [2, 10], "progress": 0.5}]}


@pytest.mark.parametrize(
    ("state", "reason", "hive", "percent", "patience_s", "error"),
    [
        ("ready", "", COMING, 60, STALL_S, "meshd doctor"),
        ("failed", "disk full", COMING, 60, STALL_S, "meshd doctor"),
        ("failed", "disk full", BROKEN, None, 0, "disk full"),
        ("ready", "", BROKEN, None, ELECTION_S, "layers 2..10 of m: `meshd invite`"),
        ("draining", "battery", BROKEN, None, ELECTION_S, "meshd resume"),
        ("starting", "fetching m", None, None, DOWNLOAD_S, "downloaded"),
    ],
)
def test_each_wait_has_its_patience(*, state, reason, hive, percent, patience_s, error):
    (own,) = read(StatusDocument, sound.own(model="m", state=state, reason=reason)).models
    waiting = waiting_for(own, hive and read(HiveDocument, hive))
    assert (waiting.percent, waiting.patience_s) == (percent, patience_s)
    assert error in waiting.error
    assert waiting_for(own, read(HiveDocument, sound.hive())) is None


def test_the_nodes_own_download_has_a_percentage():
    waiting = waiting_for(
        read(OwnModel, {"model": "m", "state": "starting", "pull": {"stage": "download", "progress": 0.4}}), None
    )
    assert (waiting.stage, waiting.percent) == ("download", 40)


def test_the_model_of_an_older_node_is_found():
    models = read(StatusDocument, sound.own(model="smollm2-135m@int8")).models
    assert model_among(models, "smollm2:135m").state == "ready"
    assert model_among(models, "other") is None


@pytest.mark.parametrize(
    ("reason", "note"),
    [
        ("holds no layers yet", "this one joins them once it has loaded its layers"),
        ("no torch", "this node does not: no torch"),
    ],
)
def test_a_node_that_awaits_its_layers_is_still_starting(reason, note, capsys):
    documents = {
        "/status": sound.own(model="m", models=[{"model": "m", "state": "observer", "reason": reason}]),
        "/mesh/peers": {"self": None, "peers": []},
        "/mesh/hive?model=m": sound.hive(model="m"),
    }
    assert _on_node(SimpleNamespace(get=documents.get), "m", here=False, keep=False) == "m"
    assert capsys.readouterr().err == f"other nodes serve the model; {note}\n"


def test_a_question_does_not_list_a_kept_model_that_is_not_offered_yet():
    documents = {
        "/status": sound.own(model="m", models=[{"model": "m", "state": "starting"}]),
        "/mesh/models": {"models": []},
        "/mesh/peers": {"self": None, "peers": []},
        "/mesh/hive?model=m": sound.hive(model="m"),
    }
    room = Mock(get=documents.get)
    assert bring_up(room, "m", "", here=False, named=False) == "m"
    room.post.assert_not_called()


def test_run_says_how_much_context_another_model_loses(capsys):
    def status(tokens, *added):
        return sound.own(model="old", models=[{"model": "old", "state": "ready", "context_length": tokens}, *added])

    documents = {
        "/status": status(9000),
        "/mesh/models": {"models": []},
        "/mesh/peers": {"self": None, "peers": []},
        "/mesh/hive?model=m": sound.hive(model="m"),
    }

    def load(*_args, **_options):
        documents["/status"] = status(6000, {"model": "m", "state": "ready", "context_length": 6000})

    bring_up(Mock(get=documents.get, post=load), "m", "", here=True, named=True)
    assert "the context of old fell from 9000 to 6000 tokens" in capsys.readouterr().err


def test_less_than_a_percent_of_a_large_model_is_progress():
    (own,) = read(StatusDocument, sound.own(model="m")).models
    further = {**BROKEN, "arriving": [{"layers": [2, 10], "progress": 0.504}]}
    before, after = (waiting_for(own, read(HiveDocument, hive)) for hive in (COMING, further))
    assert before.percent == after.percent
    assert before != after
