"""What every service takes, for tests that keep the directory themselves."""

from meshd.signals import Signal


class FakeRoster:
    def __init__(self, self_id, current):
        self.self_id, self.current, self.changed = self_id, current, Signal()

    @property
    def directory(self):
        return self.current()

    def has_other_kv_type(self, _node):
        return False


class FakeLog:
    def __init__(self, events):
        self.events = events

    def emit(self, ev, **fields):
        self.events.append((ev, fields))
