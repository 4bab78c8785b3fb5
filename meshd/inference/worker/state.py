"""The interfaces through which a worker manages one session's KV cache in any engine."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from typing import Any, Protocol, TypeVar, runtime_checkable

from meshd.links.codec import MAX_POSITION


class State(Protocol):
    """A session's KV cache in a stage, for positions ``[0, have)``."""

    @property
    def have(self) -> int: ...

    @property
    def nbytes(self) -> int: ...

    def truncate(self, n: int) -> None:
        """Keep only the first ``n`` tokens, or fewer if the state cannot be truncated exactly there."""
        ...

    def reserve(self, tokens: int) -> None:
        """Make future buffer allocations hold at least ``tokens`` positions."""
        ...

    def bytes_for(self, tokens: int) -> int:
        """Return the state's size in bytes when it holds ``tokens`` positions."""
        ...

    def copy_from(self, source: Any, tokens: int) -> None:
        """Copy the first ``tokens`` positions of a state of the same type into this empty state.

        Fewer are copied if the source cannot be truncated exactly there. Raises Busy.
        """
        ...


@runtime_checkable
class MarkableState(Protocol):
    """A `State` that cannot roll back to every position, and so uses cache breakpoints (`inference/breakpoints.py`)."""

    def mark(self, evict: Callable[[], bool] = bool, /) -> None:
        """Save a long-lived checkpoint at the current position if there is space. ``evict`` may be called to free space."""
        ...


@runtime_checkable
class WindowedState(Protocol):
    """A `State` that drops the KV cache which has left its sliding window."""

    def keep_window(self) -> None:
        """Keep the window at the current position, which is the end of the prompt, for the conversation's next turn."""
        ...


@runtime_checkable
class SharingState(Protocol):
    """A `State` that shares its memory with the states that are copied from it (`State.copy_from`)."""

    def bytes_beside(self, tokens: int, more: int) -> int:
        """Return the bytes of this state that are not shared with a new session that reuses its prefix.

        ``tokens`` is the length of the shared prefix, and ``more`` is the number of tokens that the new session will
        append.
        """
        ...


@runtime_checkable
class RetiringState(Protocol):
    """A `State` that may be moved out of the running sessions' way while it is cached."""

    def retire(self) -> None:
        """Mark the state as the latest cached chat, until its next `State.reserve`."""
        ...


@runtime_checkable
class ShrinkingState(Protocol):
    """A `State` with buffers of its own, which keep their size when it is truncated."""

    def shrink(self, tokens: int) -> None:
        """Truncate the state to ``tokens`` tokens, and move it into smaller buffers. Raises Busy.

        The old and new buffers are never all allocated at the same time.
        """
        ...


StateT = TypeVar("StateT", bound=State)


def most_tokens(empty: State, budget_bytes: int) -> int:
    """Return the maximum number of tokens that the KV state ``empty`` could hold within ``budget_bytes``."""
    return bisect_right(range(1, MAX_POSITION + 1), budget_bytes, key=empty.bytes_for)
