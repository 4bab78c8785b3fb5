"""A hub on loopback with models to find."""

import http.server
import json
import threading

import pytest

FILES = [{"rfilename": name} for name in ("m-Q8_0.gguf", "m-Q4_K_M.gguf", "mmproj-F16.gguf")]
SEARCH = [
    {"id": "org/qwen-small-GGUF", "siblings": FILES, "gguf": {"total": 10**9, "chat_template": "{{ tools }}"}},
    {"id": "org/qwen-large-GGUF", "siblings": FILES, "gguf": {"total": 10**11}},
    {"id": "org/qwen-bare"},
    {"id": "org/qwen-image-GGUF", "pipeline_tag": "text-to-image"},
    {"id": "\x1b[2Jqwen"},
]
ONE = {
    "id": "org/one",
    "tags": ["gguf", "license:mit"],
    "gguf": {"context_length": 4096},
    "siblings": [{**file, "size": size << 20} for file, size in zip(FILES, (900, 500, 50), strict=True)],
}


class Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def do_GET(self):
        self.server.asked.append(self.path)
        self.server.answers.wait()
        body = {"/api/models": self.server.search, "/api/models/org/one/revision/main": ONE}.get(
            self.path.split("?")[0]
        )
        self.send_response(404 if body is None else 200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture
def hub(monkeypatch):
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.asked, server.search, server.answers = [], SEARCH, threading.Event()
        server.answers.set()
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{server.server_port}")
        yield server
        server.answers.set()
        server.shutdown()
