"""The groups and examples of ``--help``."""

import shlex

import pytest
import typer.main

from meshd.cli import run
from meshd.cli.app import app
from meshd.cli.help import EXAMPLES, GROUPS


def test_the_everyday_commands_come_first_and_every_command_is_listed_once(capsys):
    assert run(["--help"]) == 0
    listing = capsys.readouterr().out.partition("Everyday Commands:\n")[2]
    names = [line.split()[0] for line in listing.splitlines() if line.startswith("  ") and line[2] != " "]
    commands = typer.main.get_command(app).commands
    assert names[0] == "run"
    assert sorted(names) == sorted(name for name, command in commands.items() if not command.hidden)


def test_every_everyday_command_has_examples_that_parse(capsys):
    commands = typer.main.get_command(app).commands
    for name in {*GROUPS["Everyday Commands"], *EXAMPLES}:
        assert run([name, "--help"]) == 0
        shown = capsys.readouterr().out
        for example in EXAMPLES[name]:
            assert f"  meshd {example}\n" in shown
            commands[name].make_context(name, shlex.split(example.partition("<")[0])[1:])


def test_no_summary_is_truncated_at_80_columns(capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert run(["--help"]) == 0
    listing = capsys.readouterr().out.partition("Everyday Commands:\n")[2]
    assert "..." not in listing
    assert len(listing.partition("\n\n")[0].splitlines()) == 10


def test_the_flags_of_start_are_in_groups(capsys):
    with pytest.raises(SystemExit):
        run(["start", "--help"])
    shown = capsys.readouterr().out
    places = [
        shown.index(text) for text in ("examples:", "everyday:\n  --model", "network:", "tuning:", "--route-seed")
    ]
    assert places == sorted(places)


@pytest.mark.parametrize("name", ["elect", "qspec"])
def test_a_rare_command_is_only_named_and_has_its_own_help(name, capsys):
    assert run(["--help"]) == 0
    listing, _, rare = capsys.readouterr().out.partition("Rarely needed")
    assert f"  {name} " not in listing
    assert name in rare
    assert run([name, "--help"]) == 0
    assert f"Usage: meshd {name}" in capsys.readouterr().out


def test_aliases_and_fine_tuning_are_only_named(capsys):
    with pytest.raises(SystemExit):
        run(["start", "--help"])
    explained, _, rare = capsys.readouterr().out.partition("Rarely needed")
    for flag in ("--fast", "--preset", "--max-batch", "--route-share"):
        assert flag not in explained
        assert flag in rare
