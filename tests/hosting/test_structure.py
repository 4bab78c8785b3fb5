"""The shape of `meshd.hosting`. `tests.test_imports` holds that its decisions are pure."""

import ast

from tests.test_imports import modules, nodes

HOSTING = {name.rpartition(".")[2]: path for name, path in modules() if name.startswith("meshd.hosting.")}


def places(is_meant):
    return [(name, ast.unparse(node)) for name, path in HOSTING.items() for node in nodes(path) if is_meant(node)]


def test_no_object_writes_into_another():
    def is_foreign_write(node):
        is_write = isinstance(node, ast.Attribute) and not isinstance(node.ctx, ast.Load)
        return is_write and ast.unparse(node.value) != "self"

    assert places(is_foreign_write) == []


def test_deletions_are_decided_in_one_module_and_carried_out_in_another():
    def decides(node):
        return isinstance(node, ast.Call) and ast.unparse(node.func) in ("Delete", "DeleteDownloads")

    def deletes(node):
        return isinstance(node, ast.Attribute) and "store.remove" in ast.unparse(node) and node.attr != "removed_names"

    assert {name for name, _ in places(decides)} == {"reconcile"}
    assert {name for name, _ in places(deletes)} == {"store_writer"}


def test_it_sleeps_in_few_places():
    """It waits for signals. A sleep is for a retry, or for what another process changes without a word."""
    assert len(places(lambda node: isinstance(node, ast.Attribute) and ast.unparse(node).startswith("trio.sleep"))) <= 8
