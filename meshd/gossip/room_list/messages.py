"""The messages that replicate the room's list of models between nodes. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Annotated, ClassVar, Final

from msgspec import Meta, Struct, field, structs

from meshd.errors import UsageError
from meshd.links.codec import Count, HexNodeId, Packed, Size
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.presets import PresetRecords
from meshd.status.model import NO_REASON, Reason, ReasonCode
from meshd.status.translator import code_of
from meshd.vocabulary import F16, MAX_LAYERS, Q8, is_model_name, stored_name

MAX_LISTED: Final = 256
MAX_RECORDS: Final = 512  # with those of models that have left the list
MAX_PULLS: Final = 8  # of one node, running or failed
MAX_MEMBERS: Final = 512  # that a list remembers; a deletion leaves out the others
MAX_AUTHORS: Final = 64  # of the changes to one name that a record remembers
MAX_RIVALS: Final = 7
MAX_KEY_IDS: Final = 32  # the mesh keys whose ids a node remembers
MAX_STAMP: Final = 1 << 62
KEYLESS: Final = "keyless"  # in place of a key's id
REASON_CHARS: Final = 400

Stamp = Annotated[int, Meta(ge=0, le=MAX_STAMP)]
_Name = Annotated[str, Meta(min_length=1, max_length=200)]
_Digest = Annotated[str, Meta(pattern=r"\A([0-9a-f]{32})?\Z")]
_Word = Annotated[str, Meta(max_length=32)]
_Reason = Annotated[str, Meta(max_length=REASON_CHARS)]
Members = Annotated[dict[_Word, Stamp], Meta(max_length=MAX_MEMBERS)]
_KeyIds = Annotated[tuple[_Word, ...], Meta(max_length=MAX_KEY_IDS)]


def member_id(author: str) -> str:
    """The short form in which version vectors name an author."""
    return author[:12]


class ListEntry(Struct, frozen=True):
    """A model's metadata, with which a node can describe it to apps without having its files.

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
        """The name under which a node serves the model."""
        return self.given.partition(",")[0]

    @property
    def stored_name(self) -> str:
        return stored_name(self.given)


class Listing(IntEnum):
    """A model's state in the room's list: unlisted, listed or deleted."""

    UNLISTED = 0  # only which digest the name means
    LISTED = 1
    DELETED = 2  # the devices also delete its files


class ListRecord(Struct, frozen=True):
    """The list's record for one model name, with the latest change to it.

    ``asked``, ``used``, ``ran`` and ``from_disk`` only ever grow.

    Older nodes know no field after ``used``.
    """

    model: ListEntry
    listing: Listing
    stamp: Stamp
    author: HexNodeId
    since: Stamp = 0  # when it came onto the list, which is in this order
    replaces: _Digest = ""  # the files that the name meant before
    asked: Stamp = 0  # when the room was last told to serve it; 0: it was only pulled
    used: Stamp = 0  # roughly when it last had a request
    ran: Stamp = 0  # when somebody last chose it, as by `meshd run`
    room: _Word = ""  # the id of the mesh key that its author used; "" if that is not known
    knew: Annotated[
        dict[_Word, Stamp], Meta(max_length=MAX_AUTHORS)
    ] = {}  # the stamp of each author's last change to it
    members: Members = {}  # who is to give up the deleted or replaced files: `ListTable.members` at that time
    rivals: Annotated[tuple[ListRecord, ...], Meta(max_length=MAX_RIVALS)] = ()  # made apart from it, and lost to it
    from_disk: Stamp = 0  # when somebody last agreed that what no memory holds of it runs from disks

    def __post_init__(self) -> None:
        if any(rival.rivals or rival.model.name != self.model.name for rival in self.rivals):
            raise ValueError("a rival is one change to the same name")

    @property
    def listed(self) -> bool:
        return self.listing is Listing.LISTED

    @property
    def overflows(self) -> bool:
        """Whether the user has agreed that layers which fit no memory run from disks (`Offer.overflows`).

        The consent ends when the model leaves the list.
        """
        return self.listed and self.from_disk > self.since

    @property
    def deleted(self) -> bool:
        return self.listing is Listing.DELETED

    @property
    def orders(self) -> list[ListRecord]:
        """The changes that tell members to delete files: this model's deletions, or an uncontested replacement."""
        if self.deleted:
            return [each for each in (self, *self.rivals) if each.model.files == self.model.files]
        return [] if any(each.model.files == self.replaces for each in self.rivals) else [self]


class Setting(Struct, frozen=True, order=True):
    """Somebody's choice of a value. The later one holds."""

    stamp: Stamp
    value: _Word


class ModelSettings(Struct, frozen=True):
    """What the whole room has chosen for a model. A new setting is a field with a default.

    Each has its own stamp, so a node that does not know of one cannot undo it by choosing another.
    """

    kv_type: Setting = Setting(0, F16)

    def each(self) -> tuple[Setting, ...]:
        return structs.astuple(self)

    def joined(self, other: ModelSettings) -> ModelSettings:
        """Return the later choice of each setting."""
        return ModelSettings(*map(max, self.each(), other.each()))

    def yielding(self) -> ModelSettings:
        """Return the same values, as if they had been chosen before all others."""
        return ModelSettings(*(Setting(0, setting.value) for setting in self.each()))


class KvChoice(Struct, frozen=True):
    """`ModelSettings.kv_type` as released nodes send and save it. They know no other form, so both are written and read."""

    stamp: Stamp
    q8: bool

    @classmethod
    def of(cls, kv_type: Setting) -> KvChoice:
        return cls(kv_type.stamp, kv_type.value == Q8)

    @property
    def setting(self) -> Setting:
        return Setting(self.stamp, Q8 if self.q8 else F16)


SettingsByDigest = Annotated[dict[_Digest, ModelSettings], Meta(max_length=MAX_RECORDS)]
KvChoices = Annotated[dict[_Digest, KvChoice], Meta(max_length=MAX_RECORDS)]


def kv_choices_of(settings: SettingsByDigest) -> KvChoices:
    """Return the KV types among ``settings`` in their released form."""
    return {digest: KvChoice.of(record.kv_type) for digest, record in settings.items()}


def with_kv_choices(settings: SettingsByDigest, kv_types: KvChoices) -> SettingsByDigest:
    """Return the ``settings`` of a message or a file, joined with the KV types that it has in their released form."""
    return settings | {
        digest: settings.get(digest, ModelSettings()).joined(ModelSettings(kv_type=choice.setting))
        for digest, choice in kv_types.items()
    }


class PullState(Struct, frozen=True):
    """The progress of a model's download for the room's list. ``error`` is set if it has failed."""

    name: _Name
    stage: _Word = "waiting"
    percent: Annotated[int, Meta(ge=0, le=100)] = 0
    size_bytes: Size = 0
    error: _Reason = ""


class NodeReport(Struct, frozen=True):
    """A node's report on its downloads, its stored models and the listed models that it cannot serve.

    Nobody passes it on. ``serial`` orders the reports of one run.

    ``troubles``: why it takes no part in a listed model, by name. ``pulled``: the models that its store has whole.
    ``contexts``: the context that the room would give those of them that it does not serve, by digest.
    ``typed``: the short names under which its user asked for models, by their stored names.
    ``presets``: those that its store has, wherever they were made. ``codes``: those of the ``troubles``; older nodes send none.
    """

    serial: Count = 0
    troubles: Annotated[dict[_Name, _Reason], Meta(max_length=MAX_LISTED)] = {}
    pulls: Annotated[tuple[PullState, ...], Meta(max_length=MAX_PULLS)] = ()
    pulled: Annotated[tuple[ListEntry, ...], Meta(max_length=MAX_LISTED)] = ()
    contexts: Annotated[dict[_Digest, Size], Meta(max_length=MAX_LISTED)] = {}
    typed: Annotated[dict[_Name, _Name], Meta(max_length=MAX_LISTED)] = {}
    presets: PresetRecords = ()
    codes: Annotated[dict[_Name, _Word], Meta(max_length=MAX_LISTED)] = {}

    def with_troubles(self, troubles: Mapping[str, Reason]) -> NodeReport:
        """Return a copy of this report with ``troubles``: the reason for not serving each model, by name."""
        given = {name: reason for name, reason in troubles.items() if reason}
        texts = {name: reason.text[:REASON_CHARS] for name, reason in given.items()}
        return structs.replace(self, troubles=texts, codes={name: reason.code.value for name, reason in given.items()})

    def trouble(self, name: str) -> Reason:
        """Why the node takes no part in a listed model; no reason if it does."""
        text = self.troubles.get(name)
        if not text:
            return NO_REASON
        if name in self.codes:
            return Reason(ReasonCode(self.codes[name]), text)
        return Reason(code_of(text), text)


ListRecords = Annotated[tuple[ListRecord, ...], Meta(max_length=MAX_RECORDS)]


class ListSync(Packed, frozen=True):
    """The message that carries a node's records of the model list, and its report.

    The receiver answers with its own (push-pull).

    Older nodes read and write only ``records``, and send no ``members``. The others send their records as ``table``.
    """

    KIND: ClassVar[str] = "list.sync"

    records: ListRecords
    epoch: Size
    report: NodeReport
    table: ListRecords = ()
    members: Members = field(default_factory=dict)
    rekeyed: bool = False  # see `OwnPart`
    keys: _KeyIds = ()  # those that the sender holds
    proven_keys: _KeyIds = ()  # see `KeyHistory`
    kv_types: KvChoices = field(default_factory=dict)  # older nodes neither read them nor pass them on
    settings: SettingsByDigest = field(default_factory=dict)  # nor these
