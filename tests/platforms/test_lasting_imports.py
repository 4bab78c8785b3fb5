"""Imports without the garbage collector leave it working."""

import gc

import pytest

from meshd.system.imports import lasting_imports


def test_the_collector_returns_after_a_failed_import_and_nothing_is_frozen_without_a_new_module():
    frozen = gc.get_freeze_count()
    with pytest.raises(ImportError), lasting_imports():
        import meshd.absent  # noqa: F401
    assert gc.isenabled()
    assert gc.get_freeze_count() <= frozen
