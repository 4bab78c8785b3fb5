"""The blocking client. It drives the state machines in `entries` and `answer` with httpx.Client."""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Mapping, MutableSequence, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import replace
from typing import Any

import httpx

from meshd.client.answer import PATIENCE_S, SILENCE_S, Answer, Content, Message, Patience, Piece, Post, Race, Turn
from meshd.client.embeddings import Ranked, embedding_requests, ranking_in, vectors_in
from meshd.client.entries import DEFAULT_URL, Call, Read, document, text
from meshd.client.https import SecuringTransport
from meshd.client.over_httpx import entries_of, sent, settings, timeout_of, why


class Client:
    """A blocking client for a room. ``urls`` are tried in turn, starting with the one that last responded.

    With several URLs, a stream requests heartbeats. After ``silence_s`` without one, it fails over to the first other
    node that responds. ``timeout_s`` applies to everything else.
    """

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
        self._http = httpx.Client(**settings(key, timeout_s), transport=SecuringTransport(key, self._entries.urls))

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        self._http.close()

    def prefer(self, url: str) -> None:
        """Try the node at ``url`` first for the next request."""
        self._entries.prefer(url)

    # --- plain requests -----------------------------------------------------------------------------------------------

    def get(self, path: str) -> Any:
        """GET ``path`` from the first node that responds, and return the JSON. Raises RequestFailed, NoEntry."""
        return self._call("GET", path, None, document)

    def text(self, path: str) -> str:
        """GET ``path`` and return the response body as text, for routes such as ``/metrics``."""
        return self._call("GET", path, None, text)

    def post(self, path: str, body: Mapping[str, Any] | None = None) -> Any:
        """POST ``body`` to ``path`` and return the JSON response."""
        return self._call("POST", path, body or {}, document)

    def _call(
        self, method: str, path: str, body: Mapping[str, Any] | None, read: Callable[[str, int, bytes], Read]
    ) -> Read:
        call = Call(self._entries, path, read)
        timeout = timeout_of(body, self._patience.timeout_s)
        for url in call.urls():
            try:
                response = self._http.request(method, url, json=body, timeout=timeout)
                call.answered(response.status_code, response.content)
            except httpx.RequestError as error:
                call.lost(why(error))
        return call.result()

    # --- embeddings ---------------------------------------------------------------------------------------------------

    def embed(self, texts: Sequence[str], **body: Any) -> list[list[float]]:
        """Return an embedding vector for each text. Long texts are truncated unless ``truncate`` is False.

        Keyword arguments are request fields, such as ``model`` and ``dimensions``.
        """
        answers = [self.post("/v1/embeddings", each) for each in embedding_requests(texts, body)]
        return [vector for answer in answers for vector in vectors_in(answer)]

    def rerank(self, query: str, documents: Sequence[str], **body: Any) -> list[Ranked]:
        """Return the documents' indexes and scores, best first. Keyword arguments are request fields, such as ``top_n``."""
        return ranking_in(self.post("/v1/rerank", {**body, "query": query, "documents": list(documents)}))

    # --- generation ---------------------------------------------------------------------------------------------------

    def ask(self, prompt: str | None = None, **body: Any) -> Mapping[str, Any]:
        """Generate a response and return the final JSON object of ``POST /chain``.

        Keyword arguments are request fields, such as ``messages``, ``max_tokens`` and ``seed``.
        """
        final: Mapping[str, Any] = {}
        for piece in self.stream(prompt, **body):
            final = piece.final or final
        return final

    def chat(
        self, messages: MutableSequence[Message], said: Content | None = None, **body: Any
    ) -> Generator[Piece, None, None]:
        """Send the user message ``said`` and stream the response. Omit ``said`` to continue after tool results.

        The message and the response are appended to ``messages``, even if the response is partial. An error leaves
        ``messages`` unchanged.
        """
        with Turn(messages, said) as turn:
            for piece in self.stream(messages=list(messages), **body):
                turn.heard(piece)
                yield piece

    def stream(
        self, prompt: str | None = None, *, patience_s: float = PATIENCE_S, **body: Any
    ) -> Generator[Piece, None, None]:
        """Stream a response in pieces.

        If the entry node fails, the stream fails over to the next one without losing a token. It gives up after
        ``patience_s`` seconds without progress. Raises RequestFailed, NoEntry.
        """
        request = body if prompt is None else {**body, "prompt": prompt}
        patience = replace(self._patience, patience_s=patience_s)
        answer = Answer(self._entries, request, patience, time.monotonic())
        while (todo := answer.next(time.monotonic())) is not None:
            if isinstance(todo, Post):
                yield from self._pieces(todo, answer)
            elif isinstance(todo, Race):
                answer.awake(self._first_awake(todo))
            else:
                time.sleep(todo.seconds)

    def _pieces(self, post: Post, answer: Answer) -> Generator[Piece, None, None]:
        try:
            with self._http.stream(**sent(post)) as response:
                if response.status_code != 200:
                    answer.refused(response.status_code, response.read(), time.monotonic())
                    return
                for line in response.iter_lines():
                    if (piece := answer.line(line, time.monotonic())) is not None:
                        yield piece
                    if not answer.listening:
                        return
                answer.lost("the stream ended before its final event", time.monotonic())
        except httpx.RequestError as error:
            answer.lost(why(error), time.monotonic())

    def _first_awake(self, race: Race) -> str | None:
        asking = ThreadPoolExecutor(min(8, len(race.urls)))
        try:
            asked = {asking.submit(self._is_awake, url, race.within_s): url for url in race.urls}
            found = as_completed(asked, timeout=race.within_s)
            return next((asked[answer] for answer in found if answer.result()), None)
        except TimeoutError:
            return None
        finally:
            asking.shutdown(wait=False, cancel_futures=True)

    def _is_awake(self, url: str, within_s: float) -> bool:
        try:
            return self._http.get(url + "/healthz", timeout=within_s).is_success
        except httpx.HTTPError:
            return False
