"""Request forwarding: proxies a request to another entry node over a peer link.

The stream's first message is the request. The response returns as one ``whole`` message, or as ``start`` (status and
headers) and ``part`` messages. Cancellation propagates both ways, including a client disconnect. The forwarding node
checks the API key, and the link authenticates the forwarding node.

A machine that loses power sends nothing, so a silent entry node has the same short timeout as a pipeline stage. The
forwarding node enforces the client's deadline, which also applies at the entry node. If an entry node fails mid-stream,
the next one resumes from the stream's journal (`journal.py`), which follows the request as a second message. Older
releases do not support journals. If no entry node is left, the request waits for the lost ones, because the outage may
be brief.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Annotated, Final

import trio
from msgspec import Meta

from meshd.api.app import App
from meshd.api.dialects.reply import Completion, Json, json_untrusted
from meshd.api.dispatch import TYPED_MODEL_HEADER
from meshd.api.forward_progress import PrefillUpdate, ProgressReceiver, ProgressSender
from meshd.api.generation.chain_api import MAX_DEADLINE_MS
from meshd.api.generation.system_prefix import AGENT_HEADER
from meshd.api.http.budget import Budget
from meshd.api.http.message import Headers, Request, Response, Writer, error_response
from meshd.api.http.sse import is_comment, refusal_event, send_error
from meshd.api.journal import JOURNAL_BUDGET_BYTES, Journal, JournalKeeper, Recorder
from meshd.api.parsing.parameters import SUPPORTED_PARAMETERS
from meshd.api.resume import EntriesLost
from meshd.chain.entry.request_clock import PAUSED_S
from meshd.chain.recovery import SILENCE_TIMEOUT_S
from meshd.chain.routing.black_holes import black_hole_among
from meshd.directory import Directory, Member
from meshd.errors import (
    BadFrame,
    Busy,
    DeadlineExceeded,
    LinkLost,
    MeshdError,
    NoOtherEntry,
    NotFound,
    NotReady,
    PeerError,
    UnsupportedParameter,
    leaf_error,
)
from meshd.hosting.prompts.board import PromptBoard
from meshd.links.codec import Count, Payload
from meshd.links.interface import Link, Links, Message, Stream
from meshd.planning.away import can_serve_alone
from meshd.reconnect import RECONNECT_DELAY_S, ReconnectDeadline
from meshd.vocabulary import F16, NodeId

# A forwarding node waits this long past a request's deadline, so that the serving node's own timeout error can arrive.
DEADLINE_GRACE_S: Final = 0.25
# Sending an interrupted response's recorded events (its journal) to the node that will resume it may take this long.
# That is enough for the largest journal on a slow connection.
JOURNAL_TIMEOUT_S: Final = 30.0
# Only these headers are forwarded, because the entry node needs no others.
_FORWARDED_HEADERS: Final = ("content-type", "accept", "x-request-id", "x-mesh-beat", TYPED_MODEL_HEADER, AGENT_HEADER)
# If a node rejects one of these parameters, the request is tried on other nodes, because older releases accept a
# narrower range of values.
_VERSION_DEPENDENT_PARAMETERS: Final = (*SUPPORTED_PARAMETERS, "max_completion_tokens", "logit_bias")


_HeaderText = Annotated[str, Meta(pattern=r"\A[^\x00-\x1f]*\Z")]


class ForwardedRequest(Payload, frozen=True):
    """An HTTP request sent over a peer link. The reply is a `_Whole`, or a `_Start` followed by `_Part` messages."""

    KIND = "http"
    BODY = "body"

    method: str
    path: str
    headers: dict[str, str]
    id: str
    tenant: str
    body: bytes
    waited_ms: Annotated[int, Meta(ge=0, le=MAX_DEADLINE_MS)] = 0
    record: bool = False  # If true, the serving node may attach failover journal records to the response parts.
    resume: bool = False  # If true, the next message is a `Journal` to resume from.
    progress: bool = False  # If true, the serving node may also send prefill progress (`PrefillUpdate` messages).


class _Start(Payload, frozen=True):
    KIND = "start"

    status: Annotated[int, Meta(ge=200, le=599)]
    headers: Annotated[tuple[tuple[_HeaderText, _HeaderText], ...], Meta(max_length=32)]
    recorded: bool = False  # This is true if the serving node honoured the request's ``record`` and ``resume`` flags.


class _Whole(_Start, frozen=True, kw_only=True):
    KIND = "whole"
    BODY = "body"

    body: bytes


class _Part(Payload, frozen=True):
    KIND = "part"
    BODY = "body"
    SPARSE = ("notes",)

    body: bytes
    notes: Count = 0  # This many bytes at the start of the body are failover journal records.


class RequestForwarder:
    """Forwards requests to other entry nodes. This class implements `meshd.api.node.Forwarder`.

    Nodes are tried nearest first, skipping those that are unreachable, draining or full. A node whose link broke is
    retried last, and then for as long as the outage could be temporary. A node that rejects the path or a parameter may
    run an older version, so the others are tried too. If a node fails after sending part of the response, the search
    starts again.
    """

    def __init__(self, links: Links, directory: Callable[[], Directory], prompts: PromptBoard | None = None) -> None:
        self._prompts = prompts or PromptBoard()
        self._links = links
        self._directory = directory
        self._journals = Budget(JOURNAL_BUDGET_BYTES, "journals")

    async def __call__(
        self, request: Request, writer: Writer, *, digest: str, deadline_s: float | None
    ) -> Response | None:
        wait_s = math.inf if deadline_s is None else deadline_s + DEADLINE_GRACE_S
        with trio.move_on_after(wait_s), self._journals.share(request.tenant) as memory:
            return await self._ask_each(request, _ClientRelay(writer, JournalKeeper(memory)), digest)
        raise DeadlineExceeded(f"no node of this room responded within the request's deadline of {deadline_s:g} s")

    async def _ask_each(self, request: Request, way_out: _ClientRelay, digest: str) -> Response | None:
        began = trio.current_time()
        last: MeshdError | None = None
        busy: Busy | None = None
        unsupported: Response | None = None
        again = set[NodeId]()
        gone = ""
        reconnect_deadline = ReconnectDeadline()
        left = deque(entries(self._directory(), digest))
        while left or (busy is None and (left := await self._wait_for_lost_entries(again, reconnect_deadline, digest))):
            member, had = left.popleft(), way_out.kept.parts
            entry, tried_at = member.node_id, trio.current_time()
            link = None
            try:
                link = await self._links.get(entry)
                waited_s = request.waited_s + trio.current_time() - began
                response = await _forward_over_link(link, replace(request, waited_s=waited_s), way_out, self._prompts)
                if not _lacks_parameter(response, request.path):
                    return await way_out.whole(response)
                unsupported = response
                reconnect_deadline.give_up(entry)
            except (PeerError, NotReady, Busy) as error:
                if way_out.kept.parts > had:
                    name = self._directory().label(entry)
                    gone = f"{name}, to which the request was forwarded, is gone: {error.message}"
                    if why := "its stream was malformed" if isinstance(error, BadFrame) else way_out.kept.gap:
                        raise NotReady(f"{gone}; the response cannot be continued: {why}") from error
                    same_model = entries(self._directory(), member.advert.offer.digest)
                    left, again = deque(each for each in same_model if each.node_id != entry), set()
                    reconnect_deadline = ReconnectDeadline(far=self._directory().far_ms(entry) > 0)
                last = error
                busy = error if isinstance(error, Busy) else busy
                _note_failure(reconnect_deadline, entry, error, heard_s=link.last_heard - tried_at if link else 0.0)
                if isinstance(error, LinkLost) and entry not in again:
                    again.add(entry)
                    left.append(member)
        if gone:
            raise EntriesLost(f"{gone}; no other node could continue the response", way_out.kept.journal())
        if busy is not None:  # Prefer the Busy error, because it carries Retry-After.
            raise busy
        if unsupported is not None:
            return await way_out.whole(unsupported)
        if isinstance(last, PeerError):
            directory = self._directory()
            cause = black_hole_among({directory.self_id, *again}, directory.get) or last.message
            raise EntriesLost(
                f"this node forwarded the request to another node, which did not respond: {cause}", Journal()
            )
        if last is not None:
            raise NotReady(last.message)
        raise NoOtherEntry("no node of this room can take requests for this model now")

    async def _wait_for_lost_entries(
        self, lost: Collection[NodeId], reconnect_deadline: ReconnectDeadline, digest: str
    ) -> deque[Member]:
        """Wait for ``lost`` entry nodes to come back, and return those that are worth retrying.

        The result is empty after the timeout, or once this node has loaded the model itself.
        """
        while expected := reconnect_deadline.renew(self._members(lost), trio.current_time(), doubt_routers=True):
            if can_serve_alone(self._directory(), digest):
                break
            await trio.sleep(RECONNECT_DELAY_S)
            if present := deque(member for member in expected if member.accepts_work):
                return present
        return deque()

    def _members(self, nodes: Collection[NodeId]) -> list[Member]:
        return list(filter(None, map(self._directory().get, sorted(nodes))))


def _note_failure(reconnect_deadline: ReconnectDeadline, entry: NodeId, error: MeshdError, *, heard_s: float) -> None:
    """Record that the node serving a forwarded request has failed, and update how long to wait for it to reconnect.

    ``heard_s`` is how long the node stayed responsive during this attempt.
    """
    if isinstance(error, LinkLost):
        reconnect_deadline.lost(entry, trio.current_time(), anew=heard_s > SILENCE_TIMEOUT_S)
    else:
        reconnect_deadline.give_up(entry)


def _lacks_parameter(response: Response | None, path: str) -> bool:
    """Return whether an entry node rejected a parameter that a newer version may accept.

    Raises NotReady if the node does not have the requested path at all.
    """
    refusal = _refusal_untrusted(response)
    if refusal.get("code") == NotFound.code:
        raise NotReady(f"the nodes that take requests for this model run a version without {path}; upgrade one")
    return refusal.get("code") == UnsupportedParameter.code or refusal.get("param") in _VERSION_DEPENDENT_PARAMETERS


def _refusal_untrusted(response: Response | None) -> Json:
    """Return the error object of a 400 or 404 response, or an empty dict otherwise. Raises BadFrame."""
    if response is None or response.status not in (400, 404):
        return {}
    return json_untrusted(response.body, Completion).error or {}


class _ClientRelay:
    """Relays a forwarded response to the client across failovers. ``kept`` records the parts that were sent."""

    def __init__(self, writer: Writer, kept: JournalKeeper) -> None:
        self._writer = writer
        self.kept = kept

    @property
    def started(self) -> bool:
        return self._writer.started

    async def start(self, status: int, headers: Headers) -> None:
        if not self.started:
            await self._writer.start(status, headers)

    async def send(self, data: bytes, notes: bytes | None = None) -> None:
        if not is_comment(data):
            self.kept.add(data, notes)
        await self._writer.send(data)

    async def whole(self, response: Response | None) -> Response | None:
        """Return a non-streaming response, or send it as an error event if a previous node already started the stream."""
        if response is None or not self.started:
            return response
        try:
            event = refusal_event(response)
        except ValueError as error:
            raise BadFrame("a forwarded streaming request got a response that is not a stream") from error
        await self.send(event)
        return None


def entries(directory: Directory, digest: str) -> list[Member]:
    """Return the entry nodes that can serve the model, nearest first.

    Nodes at a site with none of the model's layers rank lower. So do older nodes without `Offer.guides`, which silently
    ignore newer parameters and the model's sampling defaults. An empty ``digest`` means this node's model, if it has
    one.
    """
    ours = directory.me.advert.offer.digest if directory.me is not None else ""
    digest = digest or ours
    found = [
        member
        for member in directory.focused(digest).peers
        if member.advert.entry and member.advert.offer.digest and digest in ("", member.advert.offer.digest)
        if member.accepts_work and _trusted(member, ours)
    ]
    # Older nodes cannot serve a model with a quantised KV cache.
    if any(member.advert.offer.kv_type != F16 for member in found):
        found = [member for member in found if member.advert.offer.has_kv_types]
    sites = {member.advert.site for member in found if member.advert.offer.layers}

    def rank(member: Member) -> tuple[bool, bool, bool, float, NodeId]:
        is_far_from_layers = member.advert.site not in sites
        return (
            member.last_resort,
            is_far_from_layers,
            not member.advert.offer.guides,
            member.rtt_ms or 0.0,
            member.node_id,
        )

    return sorted(found, key=rank)


def _trusted(member: Member, ours: str) -> bool:
    """Return whether requests may be forwarded to this member.

    A node that receives a request prefers its own layers, so their outputs must have been verified. This node can do
    that verification only for the model that it serves itself, whose digest is ``ours``.
    """
    return member.advert.offer.layers is None or member.proven(judged=member.advert.offer.digest == ours)


async def _forward_over_link(
    link: Link, request: Request, way_out: _ClientRelay, prompts: PromptBoard
) -> Response | None:
    headers = {name: request.headers[name] for name in _FORWARDED_HEADERS if name in request.headers}
    waited_ms = min(int(request.waited_s * 1000), MAX_DEADLINE_MS)
    resume, recorded = way_out.kept.parts > 0, False
    forwarded = ForwardedRequest(
        request.method,
        request.path,
        headers,
        request.request_id,
        request.tenant,
        request.body,
        waited_ms,
        record=True,
        resume=resume,
        progress=True,
    )
    progress = ProgressReceiver(prompts)
    async with link.watch():
        stream = await link.open(forwarded.message())
        try:  # Keep this side of the stream open, because cancelling it signals that the client has disconnected.
            if resume:
                await _send_journal(stream, way_out.kept.journal())
            while (message := await _next(link, stream)) is not None:
                if message.kind == _Whole.KIND:
                    whole = _Whole.read_untrusted(message)
                    return Response(whole.status, whole.body, whole.headers)
                if message.kind == _Start.KIND:
                    start = _Start.read_untrusted(message)
                    recorded = start.recorded
                    await way_out.start(start.status, start.headers)
                elif message.kind == PrefillUpdate.KIND:
                    progress.take_untrusted(message)
                elif resume and not recorded:
                    raise NotReady(f"{link.peer[:8]} runs a version that would restart the response from the beginning")
                else:
                    part = _Part.read_untrusted(message)
                    await way_out.send(part.body[part.notes :], part.body[: part.notes] if recorded else None)
            return None
        finally:
            progress.close()
            stream.cancel()


async def _send_journal(stream: Stream, journal: Journal) -> None:
    with trio.move_on_after(JOURNAL_TIMEOUT_S):
        return await stream.send(journal.message())
    raise LinkLost(f"the response's failover journal was not accepted within {JOURNAL_TIMEOUT_S:g} s")


async def _next(link: Link, stream: Stream) -> Message | None:
    """Return a stream's next message, or raise LinkLost if the peer goes silent.

    The timeout restarts if this process was suspended.
    """
    since = trio.current_time()
    while True:
        silent_at = max(since, link.last_heard) + SILENCE_TIMEOUT_S
        with trio.move_on_at(silent_at):
            return await stream.receive()
        now = trio.current_time()
        if now > silent_at + PAUSED_S:
            since = now
        elif link.last_heard + SILENCE_TIMEOUT_S <= now:
            raise LinkLost(f"{link.peer[:8]} has been silent for {SILENCE_TIMEOUT_S:g} s")


# --- the entry node's side --------------------------------------------------------------------------------------------


class _StreamWriter:
    """A `Writer` that sends the response back to the forwarding node."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._started = False
        self.recorder: Recorder | None = None
        self.answered = False  # This becomes true once part of the response has been sent.

    @property
    def started(self) -> bool:
        return self._started

    async def start(self, status: int, headers: Headers) -> None:
        self._started = True
        await self._stream.send(_Start(status, tuple(headers), self.recorder is not None).message())

    async def send(self, data: bytes) -> None:
        notes = b""
        if not is_comment(data):
            if self.recorder is not None:
                if self.recorder.repeats(data):
                    return
                notes = self.recorder.take_notes()
            self.answered = True
        await self._stream.send(_Part(notes + data, len(notes)).message())


async def take_over(
    app: App, peer: NodeId, message: Message, stream: Stream, prompts: PromptBoard | None = None
) -> None:
    """Handle a request forwarded by ``peer``.

    If the peer disconnects, the request is cancelled, or MeshdError is raised if a send notices first.
    """
    try:
        await _answer(app, peer, message, stream, prompts or PromptBoard())
    except ExceptionGroup as group:  # Unwrap the group, so that a lost peer is not logged as an internal error.
        raise leaf_error(group) or group from None


async def _answer(app: App, peer: NodeId, message: Message, stream: Stream, prompts: PromptBoard) -> None:
    writer = _StreamWriter(stream)
    async with trio.open_nursery() as nursery:
        try:
            read = ForwardedRequest.read_untrusted(message)
            if read.record:
                writer.recorder = Recorder(await _receive_journal(stream) if read.resume else Journal())
            nursery.start_soon(_cancel_when_left, stream, nursery.cancel_scope)
            sessions = writer.recorder.sessions if writer.recorder and read.progress else ()
            progress = ProgressSender(prompts, sessions, stream)
            nursery.start_soon(progress.run)
            response = await app.take_over(_request(read, peer, writer.recorder), writer)
            progress.send()
            if response is None and writer.recorder is not None:
                writer.recorder.check_replayed()
        except Exception as error:
            known = leaf_error(error)
            if known is None:
                raise
            replaceable = writer.recorder is not None or not writer.answered
            if isinstance(known, NotReady | Busy) and replaceable:  # Let the forwarding node try another entry node.
                stream.fail(known)
                nursery.cancel_scope.cancel()
                return
            # While a response is being resumed, the recorder drops output that the client already has. Detach it, so
            # that it does not drop this error too.
            writer.recorder = None
            response = await _report_error(known, writer)
        if response is not None:
            await stream.send(_Whole(response.status, tuple(response.headers), body=response.body).message())
        await stream.end()
        nursery.cancel_scope.cancel()


async def _receive_journal(stream: Stream) -> Journal:
    with trio.move_on_after(JOURNAL_TIMEOUT_S):
        if (message := await stream.receive()) is not None:
            return Journal.read_untrusted(message)
    raise NotReady("the failover journal of the response did not arrive")


async def _report_error(error: MeshdError, writer: Writer) -> Response | None:
    """Return the error as a response, or send it as the last event of a started stream."""
    if not writer.started:
        return error_response(error)
    await send_error(writer, error)
    return None


async def _cancel_when_left(stream: Stream, scope: trio.CancelScope) -> None:
    try:
        while await stream.receive() is not None:
            pass
    except MeshdError:
        scope.cancel()


def _request(read: ForwardedRequest, peer: NodeId, recorder: Recorder | None) -> Request:
    return Request(
        method=read.method,
        path=read.path,
        headers={name: read.headers[name] for name in _FORWARDED_HEADERS if name in read.headers},
        body=read.body,
        client=f"node {peer}",
        request_id=read.id,
        tenant=read.tenant,
        passed_on=True,
        waited_s=read.waited_ms / 1000,
        recorder=recorder,
    )
