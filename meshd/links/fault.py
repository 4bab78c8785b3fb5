"""Serialises errors, so that a peer's exception is raised locally as the same class.

An error is sent as its public code, its message and its class's fields. An unknown code or invalid fields produce a
PeerError with the peer's message. Link errors (such as LinkLost, WrongPeer and BadFrame) also become PeerError, because
they describe the peer's other links and would be mistaken for a failure of this link.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from meshd.errors import (
    BadDatagram,
    BadFrame,
    Busy,
    LinkLost,
    MeshdError,
    NeedRows,
    PeerError,
    RangeNotHeld,
    StageUnavailable,
    StreamCancelled,
    WrongPeer,
)
from meshd.links.codec import Count, convert_untrusted
from meshd.links.frame import MAX_ARRAY, Err
from meshd.status import translator
from meshd.vocabulary import LayerRange


class UnknownStreamKind(PeerError):
    """The peer's version of meshd does not support this kind of stream."""


def to_err(stream: int, error: BaseException) -> Err:
    """Return the ERR frame for ``error``. A non-meshd error sends only its class name: its text may contain a prompt."""
    if not isinstance(error, MeshdError):
        return Err(stream, MeshdError.code, f"internal error ({type(error).__name__})")
    return Err(stream, error.code, error.message, _detail(error))


def from_err(err: Err) -> MeshdError:
    """Convert a peer's ERR frame to the exception to raise here. Never raises."""
    if translator.refuses_stream_kind(err.message):
        return UnknownStreamKind(err.message)
    known = _BY_CODE.get(err.code)
    if (
        known is None
        or known is MeshdError
        or issubclass(known, (LinkLost, StreamCancelled, WrongPeer, BadFrame, BadDatagram))
    ):
        return PeerError(err.message)
    rebuild = _REBUILD.get(known)
    try:
        return rebuild(err.message, err.detail) if rebuild else known(err.message, param=_param(err.detail))
    except (KeyError, TypeError, ValueError, BadFrame):
        return PeerError(err.message)


def _detail(error: MeshdError) -> dict[str, Any]:
    match error:
        case NeedRows():
            return {"have": error.have}
        case RangeNotHeld() if error.held is not None:
            return {"held": error.held.json()}
        case Busy():
            return {"retry_after_s": error.retry_after_s}
        case StageUnavailable():
            return {
                "missing": [layers.json() for layers in error.missing[:MAX_ARRAY]],
                "pending": error.pending,
                "retry_after_s": error.retry_after_s,
            }
        case _:
            return {"param": error.param} if error.param is not None else {}


def _param(detail: Mapping[str, Any]) -> str | None:
    param = detail.get("param")
    return param if isinstance(param, str) else None


def _need_rows(_message: str, detail: Mapping[str, Any]) -> MeshdError:
    return NeedRows(convert_untrusted(detail["have"], Count))


def _range_not_held(message: str, detail: Mapping[str, Any]) -> MeshdError:
    held = detail.get("held")
    return RangeNotHeld(message, held=None if held is None else convert_untrusted(held, LayerRange))


def _busy(message: str, detail: Mapping[str, Any]) -> MeshdError:
    return Busy(message, retry_after_s=_retry_after_s(detail))


def _stage_unavailable(message: str, detail: Mapping[str, Any]) -> MeshdError:
    error = StageUnavailable(
        convert_untrusted(detail["missing"], list[LayerRange]),
        pending=detail["pending"] is True,
        retry_after_s=_retry_after_s(detail),
    )
    error.message = message
    error.args = (message,)
    error.has_cause = translator.names_cause(message)
    return error


def _retry_after_s(detail: Mapping[str, Any]) -> float:
    return min(max(float(detail["retry_after_s"]), 0.0), 60.0)


def _tree(root: type[MeshdError]) -> Iterator[type[MeshdError]]:
    yield root
    for child in root.__subclasses__():
        yield from _tree(child)


# Only the classes defined next to `MeshdError` are included. Subclasses in other packages would make this table depend
# on which modules have been imported.
_BY_CODE: Final = {cls.code: cls for cls in _tree(MeshdError) if cls.__module__ == MeshdError.__module__}
_REBUILD: Final[Mapping[type[MeshdError], Callable[[str, Mapping[str, Any]], MeshdError]]] = {
    NeedRows: _need_rows,
    RangeNotHeld: _range_not_held,
    Busy: _busy,
    StageUnavailable: _stage_unavailable,
}
