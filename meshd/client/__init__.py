"""The Python client: stream answers from a room, failing over to another entry when one dies.

Only the client stores a running answer. With the seed and the token ids received so far, any other entry can continue with the
same tokens (`resume`).

    from meshd.client import Client
    with Client(["http://n1:8090", "http://n2:8090"]) as client:
        for piece in client.stream("The capital of France is", max_tokens=16):
            print(piece.text, end="")

The same under asyncio or trio:

    from meshd.client import AsyncClient
    async with AsyncClient(["http://n1:8090", "http://n2:8090"]) as client:
        async for piece in client.stream("The capital of France is", max_tokens=16):
            print(piece.text, end="")

`entries` and `answer` decide on entry order, requests, timeouts and retries, without I/O. `sync` and `aio` run them on httpx.
"""

from meshd.client.aio import AsyncClient
from meshd.client.answer import Piece
from meshd.client.embeddings import Ranked
from meshd.client.entries import DEFAULT_URL, NoEntry, RequestFailed
from meshd.client.sync import Client

__all__ = ["DEFAULT_URL", "AsyncClient", "Client", "NoEntry", "Piece", "Ranked", "RequestFailed"]
