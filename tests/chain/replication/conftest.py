"""Fixtures for rooms with KV replication."""

import pytest


@pytest.fixture
def disks(monkeypatch):
    """Let engines keep replicated caches without memory, as those with a disk do."""
    monkeypatch.setattr("meshd.inference.worker.kv.replicated_cache.ReplicatedCache.nbytes", 0)
    monkeypatch.setattr("meshd.inference.worker.kv.replicated_cache.ReplicatedCache.growth_bytes", lambda *_: 0)
