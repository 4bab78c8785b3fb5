"""A spill file returns exactly what it was given or says why it cannot, and leaves nothing readable behind."""

import errno
import pickle
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.inference.worker.kv import spill_file
from meshd.inference.worker.kv.records import SpillFailed, read_all, spilled
from meshd.inference.worker.kv.spill_file import RETRY_S, SpillFile
from meshd.system import disk, mounts
from meshd.vocabulary import MB
from tests.inference.worker.disks import contents, corrupt, fill_disks, stalled

SECRET = b"what the user has said " * 1000


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


@pytest.fixture
def clock():
    return Clock()


@pytest.fixture
def file(tmp_path, clock):
    with closing(SpillFile([tmp_path], "caches", clock=clock)) as made:
        yield made


@given(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 300_000)), max_size=12), st.booleans())
def test_records_that_come_and_go_read_back_and_reuse_the_space(tmp_path_factory, changes, is_direct):
    with closing(SpillFile([tmp_path_factory.getbasetemp()], "caches")) as file, pytest.MonkeyPatch.context() as patch:
        if not is_direct:
            patch.setattr(disk, "bypass_page_cache", lambda _file: False)
        records, written = {}, {}
        for number, (name, size) in enumerate(changes):
            written[name] = Random(number).randbytes(size)
            records[name] = spilled(written[name], file)
            file.flush(100_000, None)
        assert list(read_all(records.values())) == list(written.values())
        assert file.size_bytes <= 2 * MB


def test_the_disk_holds_no_plaintext_and_no_name(file, tmp_path):
    records = [spilled(SECRET, file) for _ in range(2)]
    first, second = (contents(file)[record.pages[0].start << 16 :][: len(SECRET)] for record in records)
    assert b"user" not in first + second
    assert first != second
    assert not list(tmp_path.iterdir())
    records.clear()
    file.trim()
    assert not file.size_bytes


@pytest.mark.parametrize("fault", ["flipped bit", "misplaced record", "truncated file"])
def test_wrong_data_is_never_returned_and_pauses_the_writing(file, clock, fault):
    good, bad = spilled(SECRET, file), spilled(SECRET, file)
    file.flush(0, None)
    pages = bad.pages
    if fault == "flipped bit":
        corrupt(file, (pages[0].start << 16) + 9)
    elif fault == "misplaced record":
        bad.pages = good.pages
    else:
        file._file.truncate(pages[0].start << 16)
    with pytest.raises(SpillFailed, match=r"corrupted|lost data"):
        list(read_all([bad]))
    assert (bad.is_lost, file.losses, list(read_all([good]))) == (True, 1, [SECRET])
    assert "a failover may recompute them" in file.warning
    with pytest.raises(SpillFailed):
        spilled(SECRET, file)
    clock.now += RETRY_S
    assert not file.warning
    assert list(read_all([spilled(b"again", file)])) == [b"again"]


def test_a_failed_write_loses_its_record(file, monkeypatch):
    def fail(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(file, "_transfer", fail)
    record = spilled(SECRET, file)
    file.flush(0, None)
    assert record.is_lost
    assert file.warning.endswith("Input/output error")


def test_a_disk_that_was_full_is_used_as_soon_as_it_has_space(file, monkeypatch):
    def fill_during_write(*_arguments, **_options):
        fill_disks(full, free_mb=0)
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as full:
        full.setattr(file, "_transfer", fill_during_write)
        lost = spilled(SECRET, file)
        file.flush(0, None)
        assert lost.is_lost
        del lost
        with pytest.raises(SpillFailed, match="has only 0 MB free"):
            spilled(SECRET, file)
    record = spilled(SECRET, file)
    file.flush(0, None)
    assert list(read_all([record])) == [SECRET]


def test_a_slow_disk_serves_records_from_memory_until_that_is_needed(file):
    with stalled(file):
        record = spilled(SECRET, file)
        with pytest.raises(SpillFailed, match="too slow"):
            file.flush(0, 0.0)
        assert list(read_all([record])) == [SECRET]
        file.release_memory(0, 0.0)
        assert (record.is_lost, record.source, file.unwritten_bytes) == (True, None, 0)


@pytest.mark.parametrize("is_card", [False, True])
def test_wear_is_limited_per_day(file, clock, monkeypatch, is_card):
    monkeypatch.setattr(mounts, "is_on_card", lambda _folder: is_card)
    monkeypatch.setattr(spill_file, "CARD_DAILY_BYTES" if is_card else "DAILY_BYTES", 2 * MB)
    for _ in range(4):
        spilled(bytes(MB // 2 - 16), file)
    with pytest.raises(SpillFailed, match="2 MB a day"):
        spilled(bytes(MB // 2), file)
    clock.now += 6.1 * 3600
    spilled(bytes(MB // 2), file)


def test_it_leaves_a_disk_some_space(file, monkeypatch):
    fill_disks(monkeypatch)
    with pytest.raises(SpillFailed, match="MB free"):
        spilled(SECRET, file)


@pytest.mark.skipif(not Path("/dev/shm").is_mount(), reason="needs a tmpfs")
def test_it_passes_over_folders_that_are_missing_or_in_ram(tmp_path):
    unusable = [tmp_path / "missing", Path("/dev/shm")]
    with closing(SpillFile([*unusable, tmp_path], "caches")) as file:
        assert list(read_all([spilled(SECRET, file)])) == [SECRET]
    with pytest.raises(SpillFailed, match="/dev/shm is in RAM"):
        spilled(SECRET, SpillFile(unusable, "caches"))


def test_a_pickle_lacks_the_key(tmp_path):
    with closing(SpillFile([tmp_path], "caches")) as file:
        record = spilled(SECRET, file)
        file.flush(0, None)
        with file.inheritable():
            assert file._key not in pickle.dumps(record)
