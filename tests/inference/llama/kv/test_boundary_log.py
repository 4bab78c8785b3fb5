"""The boundary log stays within its RAM, and returns either the rows that were written or nothing."""

from contextlib import closing

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.inference.llama_engine.kv.boundary_log import BLOCK_ROWS, BoundaryLog, LogStore
from tests.inference.worker.disks import corrupt, fill_disks

ROW_BYTES = 8
LIMIT = 3 * BLOCK_ROWS * ROW_BYTES
ROWS = np.arange(2000, dtype=np.float32).reshape(-1, 2)
ACTIONS = st.tuples(
    st.sampled_from(["append", "append", "rewrite", "skip", "share", "release"]), st.integers(0, 2), st.integers(1, 200)
)


@pytest.fixture
def store(tmp_path):
    store = LogStore(ROW_BYTES, LIMIT, tmp_path)
    with closing(store.file):
        yield store


def filled(store, *, lag=1000, pinned=False):
    """Return a log of all `ROWS`, written while KV replication was ``lag`` tokens behind."""
    log = BoundaryLog(store)
    if pinned:
        log.pin()
    for start in range(0, len(ROWS), 50):
        log.release_before(start - lag)
        log.write(start, ROWS[start : start + 50])
    return log


@given(st.lists(ACTIONS, max_size=25))
def test_sessions_read_what_they_wrote_unless_it_was_released(tmp_path_factory, actions):
    store = LogStore(ROW_BYTES, LIMIT, tmp_path_factory.getbasetemp())
    with closing(store.file):
        logs = [BoundaryLog(store) for _ in range(3)]
        written = [ROWS[:0]] * 3
        released = 0
        for number, (action, which, count) in enumerate(actions):
            if action == "release":
                logs[which].release_before(count)
                released = max(released, count)
            elif action == "share":
                logs[which] = BoundaryLog(store)
                logs[which].share(logs[which - 1], count)
                written[which] = written[which - 1][:count]
            else:
                kept = written[which][:-count] if action == "rewrite" else written[which]
                gap = np.full((count if action == "skip" else 0, 2), np.nan)
                rows = ROWS[:count] + 1000 * number
                logs[which].write(len(kept) + len(gap), rows)
                written[which] = np.concatenate([kept, gap, rows])
                start = len(kept) + len(gap)
                # The rows before a gap are lost if they share a block with those after it.
                if start and np.isnan(written[which][start - 1]).any():
                    written[which][start - start % BLOCK_ROWS : start] = np.nan
            assert store.ram_bytes <= LIMIT
        for log, rows in zip(logs, written, strict=True):
            assert log.read(len(rows), len(rows) + 1) is None
            for start in range(0, len(rows) - 7, 7):
                found = log.read(start, start + 7)
                may_be_missing = start < released or np.isnan(rows[start : start + 7]).any()
                assert may_be_missing if found is None else np.array_equal(found, rows[start : start + 7])


def test_rows_that_a_standby_covers_are_dropped_without_touching_the_disk(store):
    log = filled(store, lag=64)
    assert not store.file.size_bytes
    assert log.read(0, 1) is None
    assert np.array_equal(log.read(900, 1000), ROWS[900:])


def test_rows_without_a_standby_stay_on_disk_until_one_covers_them(store):
    log = filled(store)
    assert np.array_equal(log.read(0, 1000), ROWS)
    log.release_before(1000)
    store.file.flush(0, None)
    store.file.trim()
    assert not store.file.size_bytes


def test_a_pinned_log_keeps_all_rows_until_its_session_ends(store):
    log = filled(store, lag=64, pinned=True)
    assert np.array_equal(log.read(0, 1000), ROWS)
    store.file.flush(0, None)
    del log
    assert (store.ram_bytes, store.file.stored_bytes) == (0, 0)


def test_a_full_disk_drops_rows_with_one_warning(store, monkeypatch, caplog):
    fill_disks(monkeypatch)
    log = filled(store)
    assert log.read(0, 1) is None
    assert np.array_equal(log.read(900, 1000), ROWS[900:])
    assert caplog.text.count("MB free") == 1


def test_corrupted_rows_count_as_missing(store, caplog):
    log = filled(store)
    corrupt(store.file, 5)
    assert log.read(0, 1) is None
    assert "corrupted" in caplog.text
