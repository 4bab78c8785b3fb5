"""The command line, what it remembers, and what it shows."""

import io
import threading
from types import SimpleNamespace

import pytest

from meshd.errors import LocalError, UsageError
from meshd.fleet import arguments, command, report, survey
from meshd.fleet.actions import operations
from meshd.fleet.actions.rolling import unreplicated_ranges
from meshd.fleet.hosts import Device, DeviceOptions
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.lists.files import gather
from meshd.fleet.outcome import Outcome
from meshd.fleet.progress import STATUS_INTERVAL_S, ProgressTable
from meshd.fleet.work import Fleet, require_full_coverage
from meshd.links.identity import read_key
from tests.fleet.actions.equipping import ONE, Asker
from tests.fleet.documents import peer, seen_peer


class Terminal(io.StringIO):
    def isatty(self):
        return True


def meant(ledger, *argv):
    options = arguments.parse(argv)
    arguments.refuse_commands(options.words, ledger)
    return arguments.devices_meant(gather(options.words, None), options, ledger)


def test_a_known_device_keeps_its_settings_under_any_spelling(tmp_path):
    one = Device("one", "pi", capacity_mb=900, options=DeviceOptions(python="/p", jump="gate"))
    ledger = Ledger(tmp_path, [LedgerEntry(one, name="kitchen")])
    arguments.remember(arguments.parse(["--jump", "door", "--wheels", "w"]), ledger)
    ledger.save()
    ledger = Ledger.load(tmp_path)
    assert meant(ledger, "one", "pi@ONE.:22", "kitchen") == meant(ledger) == [one]
    assert meant(ledger, "--jump", "")[0].options == DeviceOptions(python="/p", jump="")
    assert meant(ledger, "run1") == [Device("run1", options=DeviceOptions(jump="door"))]
    assert ledger.wheels.startswith("/")


def test_a_released_ledger_opens(tmp_path):
    device = '{"host": "one", "user": null, "port": null, "layers": null, "capacity_mb": null, "flags": []}'
    entry = f'{{"device": {device}, "node_id": "a", "name": "n", "identity": "i"}}'
    (tmp_path / "fleet.json").write_text(f'{{"flags": "--no-mdns", "devices": [{entry}]}}')
    assert Ledger.load(tmp_path) == Ledger(tmp_path, [LedgerEntry(ONE, "a", "n", "i")], "--no-mdns")


def test_a_node_accepts_the_ledgers_read_key(tmp_path):
    assert Ledger(tmp_path).set_read_key() == read_key.load(tmp_path)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("status remove", "remove: a command comes first"),
        ("update", "did you mean upgrade"),
        ("run df -k", "the command follows --"),
        ("remove one --all", "--all means the whole fleet"),
        ("status --follow", "only with logs"),
        ("rotate-key --except=", "nobody would be barred"),
        ("--readmit", "name the barred device"),
        ("one --flags --no-mdns", "--flags='--no-mdns'"),
        ("logs -n 0", "at least 1"),
        ("--wait nan", "not between"),
    ],
)
def test_wrong_usage(line, message, tmp_path):
    with pytest.raises(UsageError, match=message):
        meant(Ledger(tmp_path), *line.split())


@pytest.mark.parametrize(
    ("stdin", "words", "status"),
    [
        (Terminal("\n"), [], 1),
        (Terminal("y\n"), [], 0),
        (Terminal(), ["--all"], 0),
        (io.StringIO(), ["--all"], 0),
        (io.StringIO(), [], 2),
        (io.StringIO("y\n"), ["--purge", "--forget"], 2),
        (io.StringIO(), [""], 2),
        (io.StringIO(), ["-f", ""], 2),
        (None, [], 2),
    ],
)
def test_removing_the_fleet_needs_a_yes_at_a_terminal_or_all(stdin, words, status, tmp_path, monkeypatch):
    Ledger(tmp_path, [LedgerEntry(ONE)]).save()
    ran = []
    monkeypatch.setattr("sys.stdin", stdin)
    monkeypatch.setattr(command, "_dispatch", lambda *_: ran.append(True) or [])
    assert (command.main(["remove", *words, "--fleet", str(tmp_path)]), bool(ran)) == (status, status == 0)


def test_only_admitted_peers_of_the_same_model_that_stay_are_replicas():
    me = seen_peer([0, 30])
    assert unreplicated_ranges(me, [me], set()) == []
    assert unreplicated_ranges(me, [seen_peer([5, 20])], set()) == ["0..5 of m", "20..30 of m"]
    changes = {"state": "dead"}, {"admitted": False}, {"digest": "e"}, {"node_id": "b"}
    assert unreplicated_ranges(me, [seen_peer([0, 30], **change) for change in changes], {"b"}) == ["0..30 of m"]
    models = [{"model": name, "digest": digest, "layers": [0, 30], "state": "ready"} for name, digest in ("md", "ne")]
    assert unreplicated_ranges(seen_peer(models=models), [me]) == ["0..30 of n"]


def test_an_idle_model_can_be_asked_but_a_broken_second_one_fails_the_room(tmp_path):
    broken = {"model": "n", "status": "broken: layers 0..4 missing", "loading": [], "min_replicas": 0, "missing": []}
    broken["digest"] = "e"
    me = peer(http="http://one:8090")
    seen = Asker().ask("read_node") | {"self": me, "hive": broken | {"model": "m", "idle": True}}
    fleet = Fleet([ONE], lambda _: SimpleNamespace(ask=lambda _do, **_: seen), Ledger(tmp_path))
    fleet.outcomes[0].node_id = "a"
    require_full_coverage(fleet, patience_s=0)
    assert report.room_line(report.room(fleet.view, "key")).startswith("room idle; ask: http://one:8090/v1;")
    seen["hives"] = [seen["hive"], broken]
    with pytest.raises(LocalError, match=r"for n \(broken: layers 0..4"):
        require_full_coverage(fleet, patience_s=0)


def test_work_begins_while_other_devices_are_silent(tmp_path, monkeypatch):
    monkeypatch.setattr(survey, "STRAGGLER_S", 0.01)
    all_asked = threading.Barrier(30, timeout=60)

    class Silent(Asker):
        def ask(self, do, **request):
            all_asked.wait()
            return super().ask(do, **request)

    devices = [*(Device(f"s{number}") for number in range(29)), ONE]
    fleet = Fleet(devices, lambda device: Asker() if device == ONE else Silent(), Ledger(tmp_path), parallel=2)
    waves = survey.waves(fleet, lambda _device: ())
    assert [worker.device for worker in next(waves)] == [ONE]
    all_asked.wait()
    assert len(next(waves)) == 29


@pytest.mark.parametrize(("dry_run", "asked"), [(False, ["drain", "restart"]), (True, [])])
def test_restart_drains_first(dry_run, asked, tmp_path):
    device = Asker()
    device.facts = {"environment": {"version": "1"}}
    operations.restart(Fleet([ONE], lambda _: device, Ledger(tmp_path)), accept_gap=False, dry_run=dry_run)
    assert [do for do in device.asked if do in ("drain", "restart")] == asked


def test_many_devices_fit_a_small_terminal(monkeypatch):
    monkeypatch.setenv("LINES", "12")
    outcomes = [Outcome(Device(f"h{n}"), error=f"connect to host h{n} port 22: timed out") for n in range(99)]
    outcomes.append(Outcome(ONE, doing="starting"))
    ProgressTable(outcomes, terminal := Terminal()).tick()
    head, first, *rest = terminal.getvalue().splitlines()
    assert ("99 of 100 failed" in head, first.split(), len(rest) < 10) == (True, ["one", "starting"], True)
    assert len(report.grouped(outcomes, dry_run=False, stopped=False).splitlines()) == 3


def test_a_pipe_is_reminded_of_a_long_step():
    now, pipe, outcome = [0.0], io.StringIO(), Outcome(ONE)
    progress = ProgressTable([outcome], pipe, lambda: now[0])
    progress.doing(outcome, "installing")
    for now[0] in (1, STATUS_INTERVAL_S, STATUS_INTERVAL_S + 1):
        progress.tick()
    assert pipe.getvalue() == "one: installing\n10 s, 0 of 1 failed: installing (1)\n"


def test_models_of_two_engines_need_a_choice():
    words = ["--model", "smollm2-135m@bf16,org/x:Q4_K_M"]
    with pytest.raises(UsageError, match=r"torch and llama.cpp.*--gguf or --no-gguf"):
        arguments.parse(words)
    for choice in ("--gguf", "--no-gguf", "--no-engine"):
        assert arguments.parse([*words, choice]).model == words[1]
    assert arguments.parse(["--model", "hash:30,layer_mb=5,org/x:Q4_K_M"]).model


@pytest.mark.parametrize(("known", "config", "first"), [(True, "model", 1), (True, "", 2), (False, "model", 2)])
def test_only_a_new_or_wiped_device_waits_for_a_silent_member(known, config, first, tmp_path, monkeypatch):
    monkeypatch.setattr(survey, "STRAGGLER_S", 0.01)
    begun, prompt, member = threading.Event(), Asker(), Device("member")
    prompt.facts = {"config": config, "identity": ""}

    class Silent(Asker):
        def ask(self, do, **request):
            begun.wait(5 if first == 1 else 0.1)
            return super().ask(do, **request)

    ledger = Ledger(tmp_path, [LedgerEntry(member), *([LedgerEntry(ONE)] if known else [])])
    waves = survey.waves(Fleet([member, ONE], {member: Silent(), ONE: prompt}.get, ledger), lambda _device: ())
    assert len(next(waves)) == first
    begun.set()
    assert sum(map(len, waves)) == 2 - first


def test_ignored_columns_are_named(tmp_path, monkeypatch, capsys):
    (tmp_path / "list").write_text("Host;Benutzer;Port;\n10.0.0.1;pi;22;\n")
    monkeypatch.setattr(command, "_dispatch", lambda *_: [])
    command.main(["status", "-f", str(tmp_path / "list"), "--fleet", str(tmp_path)])
    assert "  10.0.0.1:22\n  ignored columns: Benutzer (known: host, user, port," in capsys.readouterr().err
