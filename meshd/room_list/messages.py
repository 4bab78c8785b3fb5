"""What nodes send each other about the room's list of models. Pure."""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar, Final

from msgspec import Meta, Struct

from meshd.errors import UsageError
from meshd.links.codec import Count, HexNodeId, Packed, Size
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.vocabulary import MAX_LAYERS, is_model_name, stored_name

MAX_LISTED: Final = 256
MAX_RECORDS: Final = 512  # with those of models that have left the list
MAX_PULLS: Final = 8  # of one node, running or failed
MAX_STAMP: Final = 1 << 62
REASON_CHARS: Final = 400
STOPPED: Final = "the model was unloaded there, and returns with the next `meshd run`"  # a trouble that a request mends
INSTALLING: Final = "it is installing the model's engine"  # a trouble that passes

Stamp = Annotated[int, Meta(ge=0, le=MAX_STAMP)]
_Name = Annotated[str, Meta(min_length=1, max_length=200)]
_Digest = Annotated[str, Meta(pattern=r"\A([0-9a-f]{32})?\Z")]
_Word = Annotated[str, Meta(max_length=32)]
_Reason = Annotated[str, Meta(max_length=REASON_CHARS)]


class KnownModel(Struct, frozen=True):
    """A model as a node can describe it to apps without having it.

    ``given`` is what ``--model`` takes for it. ``files`` is the digest of its stored files, which all dtypes share; the rehearsal
    model has none.
    """

    name: _Name
    given: _Name
    digest: _Digest
    files: _Digest
    dtype: _Word
    num_layers: Annotated[int, Meta(ge=0, le=MAX_LAYERS)]
    size_bytes: Size
    context: Size
    quantisation: _Word | None = None
    task: _Word = ""  # see `Offer.task`
    sees: bool = False  # it has a projector for pictures

    def __post_init__(self) -> None:
        try:
            served = parse_hash_model(self.given).name if is_hash_model(self.given) else self.given
        except UsageError as error:
            raise ValueError(error.message) from None
        if not (is_model_name(self.name) and is_model_name(served) and is_hash_model(served) != bool(self.files)):
            raise ValueError("not the name of a model")

    @property
    def served_name(self) -> str:
        """The name under which a node serves it."""
        return self.given.partition(",")[0]

    @property
    def stored_name(self) -> str:
        return stored_name(self.given)


class Listing(IntEnum):
    """What a record says of its model."""

    UNLISTED = 0  # only which digest the name means
    LISTED = 1
    DELETED = 2  # the devices also delete its files


class ListRecord(Struct, frozen=True):
    """The last word on one name. Of two records the later ``stamp`` wins; ``asked`` and ``used`` only ever grow."""

    model: KnownModel
    listing: Listing
    stamp: Stamp
    author: HexNodeId
    since: Stamp = 0  # when it came onto the list, which is in this order
    replaces: _Digest = ""  # the files that the name meant before
    asked: Stamp = 0  # when the room was last told to serve it; 0: it was only pulled
    used: Stamp = 0  # roughly when it last had a request

    @property
    def listed(self) -> bool:
        return self.listing is Listing.LISTED


class PullState(Struct, frozen=True):
    """A model on its way onto the list. With an ``error`` it will not arrive."""

    name: _Name
    stage: _Word = "waiting"
    percent: Annotated[int, Meta(ge=0, le=100)] = 0
    size_bytes: Size = 0
    error: _Reason = ""


class NodeReport(Struct, frozen=True):
    """What a node says of itself. Nobody passes it on. ``serial`` orders the reports of one run.

    ``troubles``: why it takes no part in a listed model, by name. ``pulled``: the models that its store has whole.
    ``contexts``: the context that the room would give those of them that it does not serve, by digest.
    ``typed``: the short names under which its user asked for models, by their stored names.
    """

    serial: Count = 0
    troubles: Annotated[dict[_Name, _Reason], Meta(max_length=MAX_LISTED)] = {}
    pulls: Annotated[tuple[PullState, ...], Meta(max_length=MAX_PULLS)] = ()
    pulled: Annotated[tuple[KnownModel, ...], Meta(max_length=MAX_LISTED)] = ()
    contexts: Annotated[dict[_Digest, Size], Meta(max_length=MAX_LISTED)] = {}
    typed: Annotated[dict[_Name, _Name], Meta(max_length=MAX_LISTED)] = {}


ListRecords = Annotated[tuple[ListRecord, ...], Meta(max_length=MAX_RECORDS)]


class ListSync(Packed, frozen=True):
    """All records of a node, and its report. The receiver answers with its own (push-pull)."""

    KIND: ClassVar[str] = "list.sync"

    records: ListRecords
    epoch: Size
    report: NodeReport
