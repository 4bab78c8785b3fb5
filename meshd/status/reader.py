"""Parses JSON from any node version into the current document types, deriving the fields that older nodes omit."""

from __future__ import annotations

from typing import Any, TypeVar

from msgspec import Struct, ValidationError, structs

from meshd.errors import PeerError
from meshd.status import coverage, translator
from meshd.status.coverage import Arrival
from meshd.status.documents import HiveDocument, ListedEntry, ModelEntry, OwnModel, PeerEntry, StatusDocument
from meshd.status.model import DRAINED, NO_REASON, HostFacts, judge
from meshd.status.shapes import converted

_Document = TypeVar("_Document", bound=Struct)
_Reasoned = TypeVar("_Reasoned", StatusDocument, OwnModel, ListedEntry)


def read(kind: type[_Document], found: Any) -> _Document:
    """Convert parsed JSON to the document type ``kind``. Raises PeerError if it does not match."""
    try:
        document: _Document = _completed(converted(found, kind))
    except ValidationError as error:
        raise PeerError(
            f"the node does not answer as meshd does ({error}); check that the address belongs to a meshd node"
        ) from None
    return document


def _completed(part: Any) -> Any:
    """Return a document, or any part of one, after filling in the fields that older nodes do not send."""
    match part:
        case StatusDocument():
            return _status(part)
        case PeerEntry():
            return _peer(part)
        case HiveDocument():
            return _hive(part)
        case ListedEntry():
            return _with_code(part)
        case Struct():
            return structs.replace(part, **{name: _completed(value) for name, value in structs.asdict(part).items()})
    return [_completed(item) for item in part] if isinstance(part, list) else part


def _with_code(part: _Reasoned) -> _Reasoned:
    if part.reason_code or not part.reason:
        return part
    return structs.replace(part, reason_code=translator.code_of(part.reason))


def _status(status: StatusDocument) -> StatusDocument:
    models = status.models
    if status.model and not models:  # The first release reports its single model in the top-level fields.
        models = [OwnModel(model=status.model, layers=status.layers, state=status.state, reason=status.reason)]
    damage = status.damage or translator.damage_in(status.warnings)
    return structs.replace(_with_code(status), models=[_with_code(model) for model in models], damage=damage)


def _peer(peer: PeerEntry) -> PeerEntry:
    if translator.is_barred(peer.admission):
        peer = structs.replace(peer, blocked=True)
    if peer.models or not peer.model:
        return peer
    serves = peer.layers is not None
    draining = DRAINED if peer.is_draining else NO_REASON
    status = judge(HostFacts(draining=draining, serves=serves, loading=None if serves else peer.loading))
    only = ModelEntry(
        model=peer.model,
        digest=peer.digest,
        dtype=peer.dtype,
        layers=peer.layers,
        state=status.state,
        loading=peer.loading,
        num_layers=peer.num_layers,
    )
    return structs.replace(peer, models=[only])


def _hive(hive: HiveDocument) -> HiveDocument:
    if hive.summary:
        return hive
    loads = [Arrival(load.layers, load.progress) for load in hive.loading]
    hive = structs.replace(hive, arriving=hive.arriving or coverage.arriving(hive.missing, loads))
    return structs.replace(hive, summary=hive.summarised())
