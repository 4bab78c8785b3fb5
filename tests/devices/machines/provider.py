"""A stand-in for a provider in the cloud, or for a proxy that leads to one."""

import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

ADDRESS = ("127.0.0.1", 8099)  # in a workstation's own network
URL = "http://{}:{}".format(*ADDRESS)
ANSWER = "The other provider answers."


@contextmanager
def other_provider():
    """Yield the list of bodies that were posted to `URL`. Chat completions are answered, and all else is refused."""
    bodies = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            bodies.append(self.rfile.read(int(self.headers.get("content-length", 0))).decode(errors="replace"))
            if not self.path.endswith("/chat/completions"):
                self.send_error(400)
                return
            chunk = {"choices": [{"index": 0, "delta": {"content": ANSWER}, "finish_reason": "stop"}]}
            self.send_response(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            self.wfile.write(f"data: {json.dumps(chunk)}\n\ndata: [DONE]\n\n".encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(ADDRESS, Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield bodies
        finally:
            server.shutdown()
