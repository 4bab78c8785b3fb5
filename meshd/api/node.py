"""The contract between the HTTP API and the node behind it. The API queries it for each request."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from meshd.api.http.message import Request, Response, Writer
from meshd.directory import Directory
from meshd.eventlog import EventLog
from meshd.gossip.room_list.messages import ListEntry
from meshd.hosting.hosted_model import HostedModel
from meshd.models.presets import Preset
from meshd.status.documents import ListedEntry


class Forwarder(Protocol):
    """Forwards a request, marked ``passed_on``, to another entry node's `App.take_over`.

    ``digest`` identifies the model, and an empty string means this node's model. ``deadline_s`` is the client's
    deadline. Raises NoOtherEntry if no suitable node exists, NotReady if none responded or could resume the stream, and
    DeadlineExceeded if the response is late.
    """

    async def __call__(
        self, request: Request, writer: Writer, *, digest: str, deadline_s: float | None
    ) -> Response | None: ...


class OnDemand(Protocol):
    """Manages the models that are on the model list or downloaded, whether or not they are currently served."""

    async def known(self, *, unlisted: bool) -> Sequence[ListEntry]:
        """Return the models on the model list. With ``unlisted``, include other downloaded models too."""
        ...

    def sees(self) -> bool:
        """Return whether any listed or downloaded model accepts images."""
        ...

    def shown_names(self, names: Sequence[str]) -> dict[str, str]:
        """Map each model name to its display name, which is the short name that a user typed or else the full name."""
        ...

    def hub_names(self, names: Sequence[str]) -> dict[str, str]:
        """Map model names to their display names in Ollama's model lists.

        A display name includes the Hugging Face host if the user originally typed it that way.
        """
        ...

    async def preset(self, model: str, digest: str) -> Preset:
        """Return the system prompt and parameters saved for the name ``model``, if it still refers to ``digest``."""
        ...

    def rows(self) -> list[ListedEntry]:
        """Return the entries for ``GET /mesh/models``."""
        ...

    def ready_in_s(self) -> dict[str, int]:
        """Return the estimated seconds until each pending model is ready, by model name."""
        ...

    def served_name(self, name: str) -> str | None:
        """Return the name under which a model's weights are being served, or None if no node serves them.

        A ``name`` that is neither on the model list nor downloaded is returned unchanged.
        """
        ...

    def unload(self, name: str) -> None:
        """Unload a model until its next request, even if it is this node's only model. Raises ModelNotFound."""
        ...

    async def until_known(self, name: str) -> None:
        """Wait until a starting node knows whether the model exists and what it supports.

        An empty ``name`` selects the default model.
        """
        ...

    async def until_reloaded(self, name: str, deadline_s: float | None) -> None:
        """Wait while the room reloads a model with a different KV cache type. Raises DeadlineExceeded."""
        ...

    async def ready(self, name: str, deadline_s: float | None, *, may_list: bool) -> str:
        """Start serving a listed or downloaded model, wait until it is served, and return its name or digest.

        Any other ``name`` is returned unchanged. ``may_list`` allows adding a downloaded model to the model list.
        Raises DeadlineExceeded, NotReady, Conflict, ModelNotFound.
        """
        ...


class RequestWait(Protocol):
    """Lets a request wait until a node is ready to serve it."""

    async def wait_for_change(self, meant: str, local: HostedModel | None, left_s: float | None) -> bool:
        """Wait until a retry is worthwhile. Return False immediately if no node is about to become available.

        ``local`` is this node's instance of the model ``meant``, and ``left_s`` is the time until the deadline. If
        ``left_s`` is infinite, wait as long as there is progress. If it is None, wait only through a brief network
        outage.
        """
        ...


class ApiNode(Protocol):
    """The interface through which the HTTP API accesses its node. `node.status.ThisNode` implements it."""

    events: EventLog
    metrics: Callable[[], Response]  # This function returns the response to a Prometheus scrape.
    pass_on: Forwarder | None

    def directory(self) -> Directory: ...

    def models(self) -> Sequence[HostedModel]:
        """Return this node's models. There is always at least one, and the first is the default."""
        ...

    def start_wait(self) -> RequestWait:
        """Return a new `RequestWait`, with which a request can wait for this node to start.

        Call it before a request's first try.
        """
        ...

    def routing(self, model: str | None) -> Mapping[str, Any]:
        """Return the response body for ``/v1/routing``."""
        ...

    def stop(self) -> None:
        """Begin a graceful shutdown."""
        ...

    async def drain(self) -> None:
        """Start moving this node's running requests to other nodes."""
        ...

    async def resume(self) -> None:
        """End a drain, so that this node takes new work again."""
        ...
