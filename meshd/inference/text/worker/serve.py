"""The main loop of a text process, which serves requests from its socket and exits when the socket closes.

The process limits its own memory, because templates, grammars and texts are untrusted. The daemon enforces the time
limit by killing it.
"""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from typing import Final

from meshd import system
from meshd.errors import CallerError, EngineFailed, MeshdError
from meshd.inference.text import messages
from meshd.links.codec import unpack_untrusted

# A temporary worker exits after this many seconds without a request.
IDLE_S: Final = 60.0
# The process may allocate this much memory while it loads.
_LOADING_BYTES: Final = 4 << 30
# After a reply larger than this, the worker returns its free heap memory to the operating system.
_LARGE_BYTES: Final = 1 << 20
# Temporary workers lower their CPU priority by this much, so that one client's slow request does not slow down token
# generation.
_NICE: Final = 5

RequestHandler = Callable[[messages.TextRequest], messages.TextAnswer]


def serve(descriptor: str, load: Callable[[], RequestHandler], *, memory_bytes: int, temporary: bool) -> int:
    """Serve requests with the handler that ``load`` returns, using at most ``memory_bytes`` more after loading.

    A ``temporary`` process exits when it is idle.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    system.limit_memory(_LOADING_BYTES)
    sock = system.worker_socket(descriptor)
    reading = threading.Lock()
    threading.Thread(target=_exit_on_disconnect, args=(sock, reading), daemon=True).start()
    try:
        answerer = load()
    except MeshdError as error:
        sock.sendall(messages.pack(_error_reply(error)))
        return 1
    system.trim_heap()
    system.limit_memory(memory_bytes)
    if temporary:
        system.lower_priority(_NICE)
    sock.settimeout(IDLE_S if temporary else None)
    stream, began = sock.makefile("rb"), messages.pack(messages.Began())
    with contextlib.suppress(OSError):
        sock.sendall(began)
        while True:
            with reading:
                if len(prefix := stream.read(messages.LENGTH.size)) < messages.LENGTH.size:
                    break
                body = stream.read(messages.length(prefix))
            sock.sendall(began)
            try:
                answer = messages.pack(answerer(unpack_untrusted(body, messages.TextRequest)))
            except Exception as error:  # noqa: BLE001  # A failed call must not affect the others.
                answer = messages.pack(_error_reply(error))
            sock.sendall(answer)
            if len(answer) > _LARGE_BYTES:  # Release the memory of a large reply, such as the vocabulary.
                del answer
                system.trim_heap()
    return 0


def _error_reply(error: Exception) -> messages.TextError:
    if isinstance(error, MeshdError):
        return messages.TextError(error.code, error.message, error.param)
    if isinstance(error, MemoryError | RecursionError):
        return messages.TextError(CallerError.code, "the request is too large or too deeply nested for the tokenizer")
    return messages.TextError(EngineFailed.code, f"{type(error).__name__}: {error}")


def _exit_on_disconnect(sock: socket.socket, reading: threading.Lock) -> None:
    """Exit when the daemon is gone, even while a template hangs."""
    if sys.platform == "linux":
        poll = select.poll()
        poll.register(sock, 0)  # With an empty event mask, only a hang-up is reported.
        poll.poll()
    else:
        with contextlib.suppress(OSError):
            while True:
                time.sleep(1)
                # The lock keeps this check from overlapping the main thread's read, because concurrent receives are
                # undefined on Windows.
                with reading:
                    if select.select([sock], [], [], 0)[0] and not sock.recv(1, socket.MSG_PEEK):
                        break
    os._exit(0)
