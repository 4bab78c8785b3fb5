"""The messages between ``meshd upgrade`` and a node. Each stream carries one request and one response."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from msgspec import Meta

from meshd.install.llama_choice import NAME_PATTERN, LlamaChoice
from meshd.links.codec import Packed

# A new build is rolled back unless it is confirmed within a time limit. A request may set that limit to at most this
# value.
MAX_TRIAL_S: Final = 86_400

BuildHash = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Version = Annotated[str, Meta(pattern=r"\A[0-9][0-9A-Za-z.+]{0,63}\Z")]
# This is the Unix time of a build's commit, or 0 if it is unknown.
CommitTime = Annotated[int, Meta(ge=0, lt=10**12)]
Reason = Annotated[str, Meta(max_length=1000)]
Phase = Literal["idle", "preparing", "prepared", "leaving", "trial"]


class AskBuild(Packed, frozen=True):
    """A request for a node's version and upgrade phase.

    The response is a `NodeBuild`, as it is for the requests that change the node's state. It also says whether the
    node could take the llama.cpp ``llama``.
    """

    KIND: ClassVar[str] = "upgrade.look"

    llama: LlamaChoice | None = None


class NodeBuild(Packed, frozen=True):
    """A node's meshd version, build hash and upgrade phase.

    ``refusal`` explains why the node rejects builds from the requester, ``failure`` why its last upgrade failed, and
    ``trouble`` why one of its models failed. ``kernels`` lists the kernel libraries that it can run, best first.
    ``llama`` names its llama.cpp, and ``llama_misfit`` says why it cannot take the one in `AskBuild`. Older nodes omit
    these three fields and ``dated``.
    """

    KIND: ClassVar[str] = "upgrade.build"

    version: Version
    build: BuildHash
    phase: Phase
    refusal: Reason = ""
    failure: Reason = ""
    trouble: Reason = ""
    kernels: Annotated[tuple[Annotated[str, Meta(max_length=64)], ...], Meta(max_length=32)] | None = None
    llama: Annotated[str, Meta(pattern=NAME_PATTERN)] | None = None
    llama_misfit: Reason = ""
    dated: CommitTime = 0


class AskWheel(Packed, frozen=True):
    """A request for the wheel of the meshd build that a node runs. The response is a `BuildWheel`."""

    KIND: ClassVar[str] = "upgrade.fetch"


class BuildWheel(Packed, frozen=True):
    """A meshd build and its wheel. Sent as a request, it asks the node to install the build without running it.

    ``llama`` is the llama.cpp to install with it. If that is None, the node keeps its own.
    """

    KIND: ClassVar[str] = "upgrade.wheel"

    version: Version
    build: BuildHash
    wheel: Annotated[bytes, Meta(max_length=32 << 20)]
    llama: LlamaChoice | None = None
    dated: CommitTime = 0


class TryBuild(Packed, frozen=True):
    """A request to drain the node and start the prepared build.

    The node rolls back unless a `BuildVerdict` confirms the build within ``trial_s`` seconds.
    """

    KIND: ClassVar[str] = "upgrade.try"

    build: BuildHash
    trial_s: Annotated[float, Meta(gt=0, le=MAX_TRIAL_S)]


class BuildVerdict(Packed, frozen=True):
    """A request that tells a node to keep the new meshd build that it is testing, or to roll it back.

    The new build itself must handle this request. A build whose upgrade handling is broken is therefore never kept.
    """

    KIND: ClassVar[str] = "upgrade.verdict"

    build: BuildHash
    keep: bool
