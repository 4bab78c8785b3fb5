"""A spill file without a disk or threads, for the simulators."""

from unittest import mock

from meshd.inference.worker.kv import replication
from meshd.inference.worker.kv.records import SpillRecord
from meshd.inference.worker.kv.replication import WorkerReplication


class MemorySpillFile:
    """Keeps its records in memory, and never fails or runs out of space."""

    losses = size_bytes = stored_bytes = unwritten_bytes = 0
    warning = ""

    def add(self, source, size):
        data = source()
        return SpillRecord(self, 0, size, (), lambda: data)

    def begin_read(self, record):
        return record.source

    def grows_into_reserve(self, _size):
        return False

    def _do_nothing(self, *_arguments):
        """Stand in for the methods that wait for the disk or manage its space."""

    check = flush = free = release_memory = trim = _do_nothing


def spilling():
    """Return a context in which every new engine of this process gets a `MemorySpillFile`."""

    def with_spill_file(*arguments, **options):
        return WorkerReplication(*arguments, **options | {"file": MemorySpillFile()})

    return mock.patch.object(replication, "WorkerReplication", with_spill_file)
