"""Which connections are replaced, in simulated time."""

from contextlib import suppress

from meshd.models.download.huggingface.slow_connections import WINDOW_S, SlowConnection, ThroughputMonitor


class Download:
    def __init__(self):
        self.now = 0.0
        self.monitor = ThroughputMonitor(lambda: self.now)

    def connections_for(self, seconds, bytes_per_s, consumer_s=0):
        """Return how many connections are opened while bytes arrive at this rate."""

        def arriving():
            for _ in range(seconds):
                self.now += 1
                yield bytes(bytes_per_s)

        pieces = arriving()
        connections = 0
        while True:
            connections += 1
            with suppress(SlowConnection):
                for _ in self.monitor.watch(pieces):
                    self.now += consumer_s
                return connections


def test_a_connection_is_slow_in_comparison_with_the_others():
    download = Download()
    assert download.connections_for(60, 100_000) == 1
    assert download.connections_for(1, 5_000_000) == 1
    assert download.connections_for(int(WINDOW_S), 100_000) == 2


def test_a_network_that_is_or_becomes_slow_causes_few_reconnects():
    assert 1 < Download().connections_for(3600, 2000) < 20
    download = Download()
    download.connections_for(1, 5_000_000)
    assert download.connections_for(3600, 50_000) <= 5


def test_a_slow_consumer_is_not_blamed_on_the_connection():
    assert Download().connections_for(60, 100_000, consumer_s=100) == 1
