"""HTTP streams that stay open while a test changes the room. Unlike `meshd.client`, they never retry."""

import json
import threading
from contextlib import contextmanager

import httpx

from meshd.links.identity import mesh_key
from tests.rooms import PATIENCE_S, PROMPT, expected, until

SLOW_MODEL = "hash:30,step_ms=100,layer_mb=1"


class OpenStream:
    """The tokens and the error that one response has delivered so far."""

    def __init__(self):
        self.tokens = []
        self.error = None
        self.has_ended = False
        self.is_wanted = True

    def read(self, response):
        try:
            for line in response.iter_lines():
                if not self.is_wanted:
                    return
                if line.startswith("data:"):
                    event = json.loads(line.removeprefix("data:"))
                    self.tokens += event.get("tokens", [])
                    self.error = event.get("error")
        finally:
            self.has_ended = True

    def assert_running(self):
        count = len(self.tokens)
        until(lambda: self.has_ended or len(self.tokens) > count + 1, "the stream continues")
        assert not self.has_ended, self.error
        tokens = list(self.tokens)
        assert tokens == expected(PROMPT, len(tokens))

    def wait_for_error(self):
        until(lambda: self.has_ended, "the stream ends")
        assert self.error is not None
        return self.error


def connect(node, key):
    return httpx.Client(
        base_url=node.url, headers={"Authorization": f"Bearer {key}"}, trust_env=False, timeout=PATIENCE_S
    )


@contextmanager
def open_stream(node, key, **fields):
    """Yield a running response that lasts for minutes in a room with `SLOW_MODEL`."""
    body = {"prompt": PROMPT, "max_tokens": 1800, "stream": True, **fields}
    with connect(node, key) as http, http.stream("POST", "/chain", json=body) as response:
        assert response.status_code == 200, response.read()
        stream = OpenStream()
        reader = threading.Thread(target=stream.read, args=(response,))
        reader.start()
        try:
            stream.assert_running()
            yield stream
        finally:
            stream.is_wanted = False
            reader.join()


def change_ring(path, ring, *nodes):
    """Write the key file that these nodes share, and wait until each has logged the change."""

    def changes(node):
        return node.log.read_text().count(f"{ring.mesh_id()} sends, {len(ring.keys)} accepted")

    mesh_key.save(path, ring)
    until(lambda: all(map(changes, nodes)), "the nodes read the key file")
