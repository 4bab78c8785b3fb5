"""The shape of `meshd.hosting`. `tests.test_imports` holds that its decisions are pure."""

import ast
import functools
import re

from tests.source_tree import modules, nodes

HOSTING = {name: path for name, path in modules() if name.startswith("meshd.hosting.")}
COMMANDS = "meshd.cli.", "meshd.fleet."
DAEMON = {name.removeprefix("meshd."): path for name, path in modules() if not name.startswith(COMMANDS)}
ABOVE_THE_STORE = {name: path for name, path in DAEMON.items() if not name.startswith("models.")}


def places(is_meant, among=HOSTING):
    return [(name, ast.unparse(node)) for name, path in among.items() for node in nodes(path) if is_meant(node)]


@functools.cache
def names_in(path):
    """The dotted names that a module uses or imports, one a line."""
    used = [ast.unparse(node) for node in nodes(path) if isinstance(node, ast.Attribute)]
    imports = [node for node in nodes(path) if isinstance(node, ast.ImportFrom)]
    imported = [f"{node.module}.{alias.name}" for node in imports for alias in node.names]
    return "\n".join({*used, *imported})


def users(ending, among):
    return {name for name, path in among.items() if re.search(rf"({ending})$", names_in(path), re.MULTILINE)}


def test_no_object_writes_into_another():
    def is_foreign_write(node):
        is_write = isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load)
        return is_write and ast.unparse(node.value) != "self"

    assert places(is_foreign_write) == []


def test_deletions_are_decided_in_one_module_and_carried_out_in_another():
    def decides(node):
        return isinstance(node, ast.Call) and ast.unparse(node.func).split(".")[-1] in ("Delete", "DeleteDownloads")

    assert {name for name, _ in places(decides, DAEMON)} == {"hosting.lifecycle.deletions"}
    assert users(r"[sS]tore(\(.*\))?\.remove|\.remove_downloads", DAEMON) == {"hosting.lifecycle.store_writer"}
    assert users(r"downloads\.(delete|discard)", ABOVE_THE_STORE) == set()


def test_a_form_is_dropped_in_one_place_and_planning_is_asked():
    assert users("change_form", ABOVE_THE_STORE) == {"hosting.lifecycle.forms"}
    assert "hosting.lifecycle.forms" in users(r"verdict\.judge", DAEMON)
    asked = places(lambda node: isinstance(node, ast.Name) and node.id == "drops_whole_form", DAEMON)
    assert [name for name, _ in asked] == ["hosting.lifecycle.forms"]


def test_it_sleeps_in_few_places():
    """It waits for signals. A sleep is for a retry, or for what another process changes without a word."""
    assert len(places(lambda node: isinstance(node, ast.Attribute) and ast.unparse(node).startswith("trio.sleep"))) <= 8
