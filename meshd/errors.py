"""The exception hierarchy. Each class identifies the side at fault and an HTTP status.

Raise the most specific class, with a message that names the cause and any remedy. Errors are sent between nodes as
(code, message), so a peer's error is raised locally as the same class.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar

# The import is for type checking only, because the mass-equip installer runs this module on devices without msgspec.
if TYPE_CHECKING:
    from meshd.vocabulary import LayerRange


class MeshdError(Exception):
    """The base class of all meshd errors. ``code`` is stable and public, and ``status`` is the HTTP status."""

    code: ClassVar[str] = "internal_error"
    status: ClassVar[int] = 500
    kind: ClassVar[str] = "server_error"

    def __init__(self, message: str, *, param: str | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.param = param

    def json(self) -> dict[str, Any]:
        """The ``error`` object of the HTTP interface."""
        return {"message": self.message, "type": self.kind, "param": self.param, "code": self.code}


# --- Client errors ---


class CallerError(MeshdError):
    """The request is invalid on any node."""

    code = "invalid_request"
    status = 400
    kind = "invalid_request_error"


class UnsupportedParameter(CallerError):
    """The request has an unsupported parameter that would affect the response."""

    code = "unsupported_parameter"


class ContextLengthExceeded(CallerError):
    """The prompt exceeds the context length. Messages for clients end with the advice in ``cure``."""

    code = "context_length_exceeded"
    cure: ClassVar[str] = (
        "Send less. If memory makes the context shorter than the model's own,"
        " add a device, or raise --capacity-mb or --kv-reserve"
    )

    def json(self) -> dict[str, Any]:
        """Return the error object, including the phrases by which agents detect a context overflow.

        Agents compact their history when the message matches Anthropic's or llama.cpp's wording. Few of them check the
        error code.
        """
        known_words = "The prompt is too long: it exceeds the available context size"
        fault, remedy, _ = self.message.partition(f". {self.cure}")
        return super().json() | {"message": f"{fault}. {known_words}{remedy}"}


class GrammarFailed(CallerError):
    """A schema or grammar that is invalid, unsupported or too complex."""

    code = "invalid_grammar"


class BadTensor(CallerError):
    """A tensor body that does not match its header."""

    code = "bad_tensor"


class Unauthorized(CallerError):
    """The request has no API key, or a wrong one."""

    code = "unauthorized"
    status = 401
    kind = "authentication_error"


class Forbidden(CallerError):
    """The request's Host or Origin is not allowed, or its API key lacks the required permission."""

    code = "forbidden"
    status = 403
    kind = "permission_error"


class NotFound(CallerError):
    """The requested path or model does not exist."""

    code = "not_found"
    status = 404
    kind = "not_found_error"


class ModelNotFound(NotFound):
    """A model that this room does not serve."""

    code = "model_not_found"


class MethodNotAllowed(CallerError):
    """The path does not support this HTTP method."""

    code = "method_not_allowed"
    status = 405


class RequestTimeout(CallerError):
    """The client did not finish sending its request in time."""

    code = "request_timeout"
    status = 408


class Conflict(CallerError):
    """The request conflicts with this node's current state."""

    code = "conflict"
    status = 409
    kind = "conflict_error"


class BadRoute(Conflict):
    """The route (sequence of nodes) that the client pinned for its request cannot be used."""

    code = "bad_route"


class ModelChanged(Conflict):
    """A stream was resumed with a different model from the one that started it."""

    code = "model_changed"


class RangeNotHeld(Conflict):
    """This node does not hold the layers asked for."""

    code = "range_not_held"

    def __init__(self, message: str, *, held: LayerRange | None = None, param: str | None = None) -> None:
        super().__init__(message, param=param)
        self.held = held

    def json(self) -> dict[str, Any]:
        return {**super().json(), "layers": self.held.json() if self.held else None}


class PayloadTooLarge(CallerError):
    """A body or header above its limit."""

    code = "payload_too_large"
    status = 413


# --- Availability errors ---


class Busy(MeshdError):
    """The node has no capacity for more work. The client should retry after ``retry_after_s``."""

    code = "busy"
    status = 429
    kind = "rate_limit_error"

    def __init__(self, message: str, *, retry_after_s: float = 1.0) -> None:
        super().__init__(message)
        self.retry_after_s = retry_after_s


NO_REPLICA = "no live replica"


class StageUnavailable(MeshdError):
    """Some of the model's layers are not available on any live, verified node.

    ``progress``, from 0 to 1, is set if all the missing layers are being loaded.
    """

    code = "stage_unavailable"
    status = 503
    kind = "unavailable_error"

    def __init__(
        self,
        missing: list[LayerRange],
        *,
        pending: bool = False,
        progress: float | None = None,
        why: str = "",
        retry_after_s: float = 1.0,
    ) -> None:
        stages = ", ".join(str(layers) for layers in missing) or "of the model"
        if progress is not None:
            why = f"still loading, {progress * 100:.0f} %; `meshd wait --ready` returns when it is done"
        super().__init__(f"stage {stages} unavailable: {why or NO_REPLICA}")
        self.missing = missing
        self.has_cause = bool(why)
        self.pending = pending
        self.progress = progress
        self.retry_after_s = retry_after_s

    def json(self) -> dict[str, Any]:
        more: dict[str, Any] = {"missing": [layers.json() for layers in self.missing]}
        if self.pending:
            more["pending"] = True
        if self.progress is not None:
            more["progress"] = round(self.progress, 3)
        return {**super().json(), **more}


class NotReady(MeshdError):
    """This node cannot accept requests now, because it has no model yet, is draining or has failed.

    The client should send the request to another node.
    """

    code = "not_ready"
    status = 503
    kind = "unavailable_error"
    retry_after_s: ClassVar[float] = 1.0


class Reloading(NotReady):
    """The model is about to be reloaded. The request has not started, so it can wait for the reload."""


class NoOtherEntry(NotReady):
    """Neither this node nor any other can accept requests for the model now."""


class DeadlineExceeded(MeshdError):
    """The request's own deadline passed."""

    code = "deadline_exceeded"
    status = 504
    kind = "timeout_error"


# --- Peer errors ---


class PeerError(MeshdError):
    """A failure of another node or of the engine worker."""

    code = "peer_error"
    status = 502


class BadFrame(PeerError):
    """A link received a malformed frame and is closed."""

    code = "bad_frame"


class BadDatagram(PeerError):
    """A datagram is not a valid meshd packet. It is dropped and counted."""

    code = "bad_datagram"


class LinkLost(PeerError):
    """The link to a peer broke or could not be made."""

    code = "link_lost"


class StreamCancelled(PeerError):
    """The peer stopped reading a stream, so work for it can stop at once."""

    code = "stream_cancelled"


class WrongPeer(PeerError):
    """The peer has an unexpected identity, or is blocked."""

    code = "wrong_peer"


class NeedRows(PeerError):
    """A pipeline stage lacks earlier tokens of a request, and needs their hidden states from position ``have`` on."""

    code = "need_rows"

    def __init__(self, have: int) -> None:
        super().__init__(f"rows from {have} on are missing")
        self.have = have


class EngineFailed(PeerError):
    """The engine worker crashed or refused; the message quotes its error."""

    code = "engine_failed"


# --- Local and usage errors ---


class LocalError(MeshdError):
    """A failure on this device: the CLI prints the message and exits 1."""

    code = "local_error"


class UsageError(LocalError):
    """An invalid flag, key or value: the CLI exits 2."""

    code = "usage_error"


class StateError(LocalError):
    """The state folder cannot be used (locked, unwritable, damaged)."""

    code = "state_error"


class StoreMissing(StateError):
    """The model store's folder has disappeared, because its disk is not connected."""

    code = "store_missing"


class ModelRefused(LocalError):
    """A model is corrupt, unsafe or cannot be sharded. The message names the file and tensor."""

    code = "model_refused"


class WeightsDamaged(ModelRefused):
    """A stored tensor does not match the manifest. Its layers can be loaded after a repair."""

    code = "weights_damaged"


class StoreFull(LocalError):
    """The disk has no space for a model."""

    code = "store_full"


class DoesNotFit(LocalError):
    """A layer range does not fit in this node's memory. The message gives the excess in MB."""

    code = "does_not_fit"


def leaf_error(error: BaseException) -> MeshdError | None:
    """Return the first MeshdError in an exception or exception group, or None if it contains any other kind of error."""
    if isinstance(error, MeshdError):
        return error
    if isinstance(error, BaseExceptionGroup):
        leaves = [leaf_error(inner) for inner in error.exceptions]
        if all(leaf is not None for leaf in leaves):
            return leaves[0]
    return None
