"""The messages that replicate the model list between nodes."""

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

# The room's model list holds at most this many models.
MAX_LISTED: Final = 256
# This limits the number of records in the model list, including the tombstones of removed models.
MAX_RECORDS: Final = 512
MAX_PULLS: Final = 8  # A node reports at most this many running or failed downloads.
# The model list tracks at most this many nodes. A model's deletion does not remove files from untracked nodes.
MAX_MEMBERS: Final = 512
MAX_AUTHORS: Final = 64  # This limits the entries in one record's version vector.
# A record keeps at most this many concurrent changes besides the one that won the conflict.
MAX_CONCURRENT_CHANGES: Final = 7
MAX_KEY_IDS: Final = 32  # A node remembers the ids of this many mesh keys.
# This is the largest valid timestamp of the hybrid logical clock, which counts microseconds.
MAX_STAMP: Final = 1 << 62
KEYLESS: Final = "keyless"  # A node without a mesh key uses this as its key id.
# An error or reason text in a node's report has at most this many characters.
REASON_CHARS: Final = 400

Stamp = Annotated[int, Meta(ge=0, le=MAX_STAMP)]
_Name = Annotated[str, Meta(min_length=1, max_length=200)]
_Digest = Annotated[str, Meta(pattern=r"\A([0-9a-f]{32})?\Z")]
_Word = Annotated[str, Meta(max_length=32)]
_Reason = Annotated[str, Meta(max_length=REASON_CHARS)]
Members = Annotated[dict[_Word, Stamp], Meta(max_length=MAX_MEMBERS)]
_KeyIds = Annotated[tuple[_Word, ...], Meta(max_length=MAX_KEY_IDS)]


def member_id(author: str) -> str:
    """Return the shortened author id that version vectors use."""
    return author[:12]


class ListEntry(Struct, frozen=True):
    """A model's metadata, with which a node can describe the model to clients without having its files.

    ``given`` is its ``--model`` argument. ``files`` is the digest of its stored files, which all dtypes share. It is
    empty for the synthetic test model.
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
    task: _Word = ""  # This identifies an embedding or reranking model's task, as in `Offer.task`.
    sees: bool = False  # This is True if the model has a vision projector.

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
    """A model's state in the model list."""

    UNLISTED = 0  # The record only maps the name to a digest.
    LISTED = 1
    DELETED = 2  # The model is removed from the list, and the devices also delete its files.


class ListRecord(Struct, frozen=True):
    """The model list's record for one name, holding the latest change to it.

    The timestamps ``asked``, ``used``, ``ran`` and ``from_disk`` only increase. Older releases ignore the fields after
    ``used``.
    """

    model: ListEntry
    listing: Listing
    stamp: Stamp
    author: HexNodeId
    since: Stamp = 0  # The model was added at this time, which determines the list order.
    replaces: _Digest = ""  # This is the digest of the files that the name previously referred to.
    # The room was last asked to serve the model at this time. 0 means that the model was downloaded but never
    # requested.
    asked: Stamp = 0
    used: Stamp = 0  # This is the approximate time of the last request.
    ran: Stamp = 0  # A user last selected the model at this time, for example with `meshd run`.
    room: _Word = ""  # This is the id of the mesh key of the node that made the change, or empty if unknown.
    # This is the version vector: the timestamp of each author's last change to this name.
    knew: Annotated[dict[_Word, Stamp], Meta(max_length=MAX_AUTHORS)] = {}
    # These nodes must delete the model's old files. The value is a copy of `ListTable.members` from when the model was
    # deleted or replaced.
    members: Members = {}
    # These concurrent changes lost the conflict resolution to this one.
    rivals: Annotated[tuple[ListRecord, ...], Meta(max_length=MAX_CONCURRENT_CHANGES)] = ()
    from_disk: Stamp = 0  # A user last agreed at this time that layers which do not fit in memory may run from disk.

    def __post_init__(self) -> None:
        if any(rival.rivals or rival.model.name != self.model.name for rival in self.rivals):
            raise ValueError("a rival is one change to the same name")

    @property
    def listed(self) -> bool:
        return self.listing is Listing.LISTED

    @property
    def overflows(self) -> bool:
        """Whether the user has agreed to run layers from disk when they do not fit in memory (`Offer.overflows`).

        The consent ends when the model is removed from the list.
        """
        return self.listed and self.from_disk > self.since

    @property
    def deleted(self) -> bool:
        return self.listing is Listing.DELETED

    @property
    def orders(self) -> list[ListRecord]:
        """The changes in this record that instruct nodes to delete model files.

        For a deleted model, the result holds all concurrent deletions. Otherwise it holds the record itself, which may
        replace an earlier version of the model's files. It is empty if a concurrent change still uses that earlier
        version.
        """
        if self.deleted:
            return [each for each in (self, *self.rivals) if each.model.files == self.model.files]
        return [] if any(each.model.files == self.replaces for each in self.rivals) else [self]


class Setting(Struct, frozen=True, order=True):
    """A timestamped setting value. The last write wins."""

    stamp: Stamp
    value: _Word


class ModelSettings(Struct, frozen=True):
    """A model's room-wide settings. To add a setting, add a field with a default.

    Each setting has its own timestamp, so a node that does not know one setting cannot revert it by changing another.
    """

    kv_type: Setting = Setting(0, F16)

    def each(self) -> tuple[Setting, ...]:
        return structs.astuple(self)

    def joined(self, other: ModelSettings) -> ModelSettings:
        """Merge with ``other``, keeping the newer value of each setting."""
        return ModelSettings(*map(max, self.each(), other.each()))

    def yielding(self) -> ModelSettings:
        """Return the same values with zero timestamps, so that any other write overrides them."""
        return ModelSettings(*(Setting(0, setting.value) for setting in self.each()))


class KvChoice(Struct, frozen=True):
    """The legacy encoding of `ModelSettings.kv_type`. Older releases know only this one, so both are written and read."""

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
    """Return the KV cache types of ``settings`` in the legacy encoding."""
    return {digest: KvChoice.of(record.kv_type) for digest, record in settings.items()}


def with_kv_choices(settings: SettingsByDigest, kv_types: KvChoices) -> SettingsByDigest:
    """Return ``settings`` merged with the KV cache types from the legacy encoding."""
    return settings | {
        digest: settings.get(digest, ModelSettings()).joined(ModelSettings(kv_type=choice.setting))
        for digest, choice in kv_types.items()
    }


class PullState(Struct, frozen=True):
    """The download progress of a model for the model list. ``error`` is set if the download failed."""

    name: _Name
    stage: _Word = "waiting"
    percent: Annotated[int, Meta(ge=0, le=100)] = 0
    size_bytes: Size = 0
    error: _Reason = ""


class NodeReport(Struct, frozen=True):
    """A node's report on its downloads, its stored models and the listed models that it cannot serve.

    Reports are sent directly to peers and never relayed.

    - ``serial`` orders the reports since the node started.
    - ``troubles`` maps a listed model's name to the reason why the node does not serve it. A model whose architecture
      the node lacks also appears under its digest, even if it is not listed.
    - ``codes`` holds the reason codes for ``troubles``. Older releases omit it.
    - ``pulled`` lists the models that are complete in the node's store.
    - ``contexts`` gives, by digest, the context length that the room would allow each pulled model that is not served.
    - ``typed`` maps stored names to the short names that the user typed.
    - ``presets`` lists the presets in the node's store, wherever they were created.
    - ``unpinned`` lists the node's models whose architecture the pinned llama.cpp lacks. Releases that cannot read such
      models omit it.
    """

    serial: Count = 0
    troubles: Annotated[dict[_Name, _Reason], Meta(max_length=MAX_LISTED)] = {}
    pulls: Annotated[tuple[PullState, ...], Meta(max_length=MAX_PULLS)] = ()
    pulled: Annotated[tuple[ListEntry, ...], Meta(max_length=MAX_LISTED)] = ()
    contexts: Annotated[dict[_Digest, Size], Meta(max_length=MAX_LISTED)] = {}
    typed: Annotated[dict[_Name, _Name], Meta(max_length=MAX_LISTED)] = {}
    presets: PresetRecords = ()
    codes: Annotated[dict[_Name, _Word], Meta(max_length=MAX_LISTED)] = {}
    unpinned: Annotated[tuple[_Digest, ...], Meta(max_length=MAX_LISTED)] | None = None

    def with_reasons(self, troubles: Mapping[str, Reason]) -> NodeReport:
        """Return a copy of this report with ``troubles``: the reason for not serving each model, by name."""
        given = {name: reason for name, reason in troubles.items() if reason}
        texts = {name: reason.text[:REASON_CHARS] for name, reason in given.items()}
        return structs.replace(self, troubles=texts, codes={name: reason.code.value for name, reason in given.items()})

    def trouble(self, name: str) -> Reason:
        """Return why the node does not serve a listed model, or `NO_REASON` if there is no problem."""
        text = self.troubles.get(name)
        if not text:
            return NO_REASON
        if name in self.codes:
            return Reason(ReasonCode(self.codes[name]), text)
        return Reason(code_of(text), text)


ListRecords = Annotated[tuple[ListRecord, ...], Meta(max_length=MAX_RECORDS)]


class ListSync(Packed, frozen=True):
    """The push-pull message with a node's model list and report. The receiver replies with its own.

    Older releases use only ``records`` and send no ``members``. Newer ones send their records in ``table``.
    """

    KIND: ClassVar[str] = "list.sync"

    records: ListRecords
    epoch: Size
    report: NodeReport
    table: ListRecords = ()
    members: Members = field(default_factory=dict)
    rekeyed: bool = False  # This is True if the sender's mesh keys have changed since its last sync.
    keys: _KeyIds = ()  # These are the ids of the sender's mesh keys.
    proven_keys: _KeyIds = ()  # These keys are verified to belong to the sender's room (`KeyHistory`).
    # Older releases neither read nor forward the next two fields, ``kv_types`` and ``settings``.
    kv_types: KvChoices = field(default_factory=dict)
    settings: SettingsByDigest = field(default_factory=dict)
