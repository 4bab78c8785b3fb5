"""The Python client, which streams responses from a room and fails over when an entry node fails.

The client keeps the state of a running response. With the seed and the token ids received so far, any other entry node
can resume it and produce the same tokens.

    from meshd.client import Client

    with Client(["http://n1:8090", "http://n2:8090"]) as client:
        for piece in client.stream("The capital of France is", max_tokens=16):
            print(piece.text, end="")

With asyncio or trio:

    from meshd.client import AsyncClient

    async with AsyncClient(["http://n1:8090", "http://n2:8090"]) as client:
        async for piece in client.stream("The capital of France is", max_tokens=16):
            print(piece.text, end="")

Start reading at `sync` or `aio`, which do the I/O with httpx. `entries` and `answer` contain the logic for node order,
requests, timeouts and retries.
"""

from meshd.client.aio import AsyncClient
from meshd.client.answer import Piece
from meshd.client.embeddings import Ranked
from meshd.client.entries import DEFAULT_URL, NoEntry, RequestFailed
from meshd.client.sync import Client

__all__ = ["DEFAULT_URL", "AsyncClient", "Client", "NoEntry", "Piece", "Ranked", "RequestFailed"]
