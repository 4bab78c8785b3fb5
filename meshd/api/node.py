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
    """Forwards a request, marked ``passed_on``, to another entry's `App.take_over`.

    ``digest`` is the required model ("": this node's). ``deadline_s`` is the client's deadline. Raises NoOtherEntry if there is
    no such entry, NotReady if none answered or could continue a stream, and DeadlineExceeded if the answer is not complete in
    time.
    """

    async def __call__(
        self, request: Request, writer: Writer, *, digest: str, deadline_s: float | None
    ) -> Response | None: ...


class OnDemand(Protocol):
    """The models that are on the room's list, or pulled, whether a node serves them now or not."""

    async def known(self, *, unlisted: bool) -> Sequence[ListEntry]:
        """Return the listed models, and with ``unlisted`` also those that are only pulled."""
        ...

    def sees(self) -> bool:
        """Whether any listed or pulled model accepts pictures."""
        ...

    def shown_names(self, names: Sequence[str]) -> dict[str, str]:
        """Map each model name to the name that apps see: the short name that a user typed, else the full name."""
        ...

    def hub_names(self, names: Sequence[str]) -> dict[str, str]:
        """Map the names of the models that a user typed with the hub's host to that spelling, which Ollama's lists have."""
        ...

    async def preset(self, model: str, digest: str) -> Preset:
        """Return the system prompt and parameters saved for the name ``model``, if it still refers to ``digest``."""
        ...

    def rows(self) -> list[ListedEntry]:
        """The models of ``GET /mesh/models``."""
        ...

    def ready_in_s(self) -> dict[str, int]:
        """Return the estimated seconds until the first answer of each model that is on its way, by name."""
        ...

    def served_name(self, name: str) -> str | None:
        """Return the name under which the weights of a listed or pulled model are served; None if no node serves them.

        Any other ``name`` is returned as it is.
        """
        ...

    def unload(self, name: str) -> None:
        """Have a model of this node unloaded until its next request, even if it is the only one. Raises ModelNotFound."""
        ...

    async def until_known(self, name: str) -> None:
        """Wait while a starting node cannot tell yet whether there is such a model, or what it can do. "": the default."""
        ...

    async def until_reloaded(self, name: str, deadline_s: float | None) -> None:
        """Wait while the room loads a model again with another KV type. Raises DeadlineExceeded."""
        ...

    async def ready(self, name: str, deadline_s: float | None, *, may_list: bool) -> str:
        """Have a listed or pulled model served, wait until it is, and return the name or digest to request it by.

        Any other ``name`` is returned as it is. ``may_list``: the caller may put a pulled model on the room's list.
        Raises DeadlineExceeded, NotReady, Conflict, ModelNotFound.
        """
        ...


class RequestWait(Protocol):
    """Lets a request wait while no node can take it yet."""

    async def until_news(self, meant: str, local: HostedModel | None, left_s: float | None) -> bool:
        """Wait until another try is worth it. Return False at once if no node is on its way to taking the request.

        ``local``: this node's model that is ``meant``. ``left_s``: until the request's deadline. With an infinite one it waits
        while there is progress, with None only through a hiccup.
        """
        ...


class ApiNode(Protocol):
    """The node as the API sees it; `node.status.ThisNode` implements it."""

    events: EventLog
    metrics: Callable[[], Response]  # the answer to a scrape
    pass_on: Forwarder | None

    def directory(self) -> Directory: ...

    def models(self) -> Sequence[HostedModel]:
        """This node's models, of which there is always at least one. The first is the one that is meant where none is named."""
        ...

    def start_wait(self) -> RequestWait:
        """Return a new `RequestWait`, with which a request can wait for this node to start.

        Call it before a request's first try.
        """
        ...

    def routing(self, model: str | None) -> Mapping[str, Any]:
        """The body of ``/v1/routing``."""
        ...

    def stop(self) -> None:
        """Begin a graceful shutdown."""
        ...

    async def drain(self) -> None:
        """Begin to hand this node's running answers to other nodes."""
        ...

    async def resume(self) -> None:
        """End a drain, so that this node takes new work again."""
        ...
