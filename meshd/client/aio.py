"""The async client for asyncio and trio. It drives the state machines in `entries` and `answer` with httpx.

Streams are async generators. An abandoned stream is closed on garbage collection. To cancel its request immediately,
close it: ``async with contextlib.aclosing(client.stream(…)) as pieces``.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, MutableSequence, Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any

import anyio
import httpx

from meshd.client.answer import PATIENCE_S, SILENCE_S, Answer, Content, Message, Patience, Piece, Post, Race, Turn
from meshd.client.embeddings import Ranked, embedding_requests, ranking_in, vectors_in
from meshd.client.entries import DEFAULT_URL, Call, Read, document, text
from meshd.client.https import AsyncSecuringTransport
from meshd.client.over_httpx import entries_of, sent, settings, timeout_of, why


class AsyncClient:
    """The asynchronous version of `meshd.client.Client`. Concurrent tasks may share an instance."""

    def __init__(
        self,
        urls: Sequence[str] | str = DEFAULT_URL,
        *,
        key: str | None = None,
        timeout_s: float = 60.0,
        silence_s: float = SILENCE_S,
    ) -> None:
        self._entries = entries_of(urls)
        self._patience = Patience(timeout_s, silence_s)
        self._http = httpx.AsyncClient(
            **settings(key, timeout_s), transport=AsyncSecuringTransport(key, self._entries.urls)
        )

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections."""
        await self._http.aclose()

    def prefer(self, url: str) -> None:
        """Try the node at ``url`` first for the next request."""
        self._entries.prefer(url)

    # --- plain requests -----------------------------------------------------------------------------------------------

    async def get(self, path: str) -> Any:
        """GET ``path`` from the first node that responds, and return the JSON. Raises RequestFailed, NoEntry."""
        return await self._call("GET", path, None, document)

    async def text(self, path: str) -> str:
        """GET ``path`` and return the response body as text, for routes such as ``/metrics``."""
        return await self._call("GET", path, None, text)

    async def post(self, path: str, body: Mapping[str, Any] | None = None) -> Any:
        """POST ``body`` to ``path`` and return the JSON response."""
        return await self._call("POST", path, body or {}, document)

    async def _call(
        self, method: str, path: str, body: Mapping[str, Any] | None, read: Callable[[str, int, bytes], Read]
    ) -> Read:
        call = Call(self._entries, path, read)
        timeout = timeout_of(body, self._patience.timeout_s)
        for url in call.urls():
            try:
                response = await self._http.request(method, url, json=body, timeout=timeout)
                call.answered(response.status_code, response.content)
            except httpx.RequestError as error:
                call.lost(why(error))
        return call.result()

    # --- embeddings ---------------------------------------------------------------------------------------------------

    async def embed(self, texts: Sequence[str], **body: Any) -> list[list[float]]:
        """Return an embedding vector for each text. Long texts are truncated unless ``truncate`` is False.

        Keyword arguments are request fields, such as ``model`` and ``dimensions``.
        """
        answers = [await self.post("/v1/embeddings", each) for each in embedding_requests(texts, body)]
        return [vector for answer in answers for vector in vectors_in(answer)]

    async def rerank(self, query: str, documents: Sequence[str], **body: Any) -> list[Ranked]:
        """Return the documents' indexes and scores, best first. Keyword arguments are request fields, such as ``top_n``."""
        return ranking_in(await self.post("/v1/rerank", {**body, "query": query, "documents": list(documents)}))

    # --- generation ---------------------------------------------------------------------------------------------------

    async def ask(self, prompt: str | None = None, **body: Any) -> Mapping[str, Any]:
        """Generate a response and return the final JSON object of ``POST /chain``.

        Keyword arguments are request fields, such as ``messages``, ``max_tokens`` and ``seed``.
        """
        final: Mapping[str, Any] = {}
        async with aclosing(self.stream(prompt, **body)) as pieces:
            async for piece in pieces:
                final = piece.final or final
        return final

    async def chat(
        self, messages: MutableSequence[Message], said: Content | None = None, **body: Any
    ) -> AsyncGenerator[Piece, None]:
        """Send the user message ``said`` and stream the response. Omit ``said`` to continue after tool results.

        The message and the response are appended to ``messages``, even if the response is partial. An error leaves
        ``messages`` unchanged.
        """
        with Turn(messages, said) as turn:
            async with aclosing(self.stream(messages=list(messages), **body)) as pieces:
                async for piece in pieces:
                    turn.heard(piece)
                    yield piece

    async def stream(
        self, prompt: str | None = None, *, patience_s: float = PATIENCE_S, **body: Any
    ) -> AsyncGenerator[Piece, None]:
        """Stream a response in pieces.

        If the entry node fails, the stream fails over to the next one without losing a token. It gives up after
        ``patience_s`` seconds without progress. Raises RequestFailed, NoEntry.
        """
        request = body if prompt is None else {**body, "prompt": prompt}
        patience = replace(self._patience, patience_s=patience_s)
        answer = Answer(self._entries, request, patience, time.monotonic())
        while (todo := answer.next(time.monotonic())) is not None:
            if isinstance(todo, Post):
                async with aclosing(self._pieces(todo, answer)) as pieces:
                    async for piece in pieces:
                        yield piece
            elif isinstance(todo, Race):
                answer.awake(await self._first_awake(todo))
            else:
                await anyio.sleep(todo.seconds)

    async def _pieces(self, post: Post, answer: Answer) -> AsyncGenerator[Piece, None]:
        try:
            async with self._http.stream(**sent(post)) as response:
                if response.status_code != 200:
                    answer.refused(response.status_code, await response.aread(), time.monotonic())
                    return
                lines = response.aiter_lines()
                try:
                    async for line in lines:
                        if (piece := answer.line(line, time.monotonic())) is not None:
                            yield piece
                        if not answer.listening:
                            return
                finally:
                    await _end(lines)
                answer.lost("the stream ended before its final event", time.monotonic())
        except httpx.RequestError as error:
            answer.lost(why(error), time.monotonic())

    async def _first_awake(self, race: Race) -> str | None:
        found: list[str] = []
        with anyio.move_on_after(race.within_s):
            async with anyio.create_task_group() as asking:

                async def ask(url: str) -> None:
                    if await self._is_awake(url, race.within_s):
                        found.append(url)
                        asking.cancel_scope.cancel()

                for url in race.urls:
                    asking.start_soon(ask, url)
        return found[0] if found else None

    async def _is_awake(self, url: str, within_s: float) -> bool:
        try:
            return (await self._http.get(url + "/healthz", timeout=within_s)).is_success
        except httpx.HTTPError:
            return False


async def _end(lines: AsyncIterator[str]) -> None:
    """Close a stream early.

    httpx leaves its nested generators open, and trio warns when they are collected. A cancelled read closes them all, innermost
    first.
    """
    with anyio.CancelScope() as reading:
        reading.cancel()
        async for _ in lines:
            pass
