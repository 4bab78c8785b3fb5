"""The messages between ``meshd upgrade`` and a node. Each stream is one order and one answer."""

from __future__ import annotations

from typing import Annotated, ClassVar, Final, Literal

from msgspec import Meta

from meshd.links.codec import Packed

MAX_TRIAL_S: Final = 86_400

BuildHash = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
Version = Annotated[str, Meta(pattern=r"\A[0-9][0-9A-Za-z.+]{0,63}\Z")]
Reason = Annotated[str, Meta(max_length=1000)]
Phase = Literal["idle", "preparing", "prepared", "leaving", "trial"]


class AskBuild(Packed, frozen=True):
    """A request for a node's version and upgrade phase.

    The answer is a `NodeBuild`, as for the orders that change something.
    """

    KIND: ClassVar[str] = "upgrade.look"


class NodeBuild(Packed, frozen=True):
    """A node's meshd version, build hash and upgrade phase.

    ``refusal`` says why it takes no build from the node that asks. ``failure`` says why the last build was not taken, and
    ``trouble`` why one of its models has failed. ``kernels`` are the libraries that it can run, the best first; older nodes
    do not say.
    """

    KIND: ClassVar[str] = "upgrade.build"

    version: Version
    build: BuildHash
    phase: Phase
    refusal: Reason = ""
    failure: Reason = ""
    trouble: Reason = ""
    kernels: Annotated[tuple[Annotated[str, Meta(max_length=64)], ...], Meta(max_length=32)] | None = None


class AskWheel(Packed, frozen=True):
    """A request for the wheel of the meshd build that a node runs. The answer is a `BuildWheel`."""

    KIND: ClassVar[str] = "upgrade.fetch"


class BuildWheel(Packed, frozen=True):
    """A build of meshd with its wheel. As an order: install it beside the running one."""

    KIND: ClassVar[str] = "upgrade.wheel"

    version: Version
    build: BuildHash
    wheel: Annotated[bytes, Meta(max_length=32 << 20)]


class TryBuild(Packed, frozen=True):
    """Hand the running answers over, and run the prepared build. Go back unless a `BuildVerdict` keeps it within ``trial_s``."""

    KIND: ClassVar[str] = "upgrade.try"

    build: BuildHash
    trial_s: Annotated[float, Meta(gt=0, le=MAX_TRIAL_S)]


class BuildVerdict(Packed, frozen=True):
    """The order that ends a new build's trial, by keeping the build or rolling it back.

    The build on trial receives it, so a build that could not be upgraded again is never kept.
    """

    KIND: ClassVar[str] = "upgrade.verdict"

    build: BuildHash
    keep: bool
