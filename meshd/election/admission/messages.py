"""The admission messages: probes and spot checks. Each stream carries one request and one response.

Both include the model digest, layers and engine generation, so they cannot be attributed to the wrong engine.
"""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import Meta, field

from meshd.errors import BadFrame
from meshd.inference.tolerance import COMPARED
from meshd.links.codec import Digest, Payload, Size, TokenId, convert_untrusted
from meshd.vocabulary import LayerRange

# A correctness test (probe) contains at most this many prompts, including the warm-up prompt.
PROMPTS_CAP: Final = 9
# Each prompt of a probe has at most this many tokens.
TOKENS_CAP: Final = 16
# A spot check, which recomputes the start of a real prompt on a second replica, covers at most this many tokens.
ROWS_CAP: Final = 64
# The hidden state of one token may be at most this large.
_ROW_CAP_BYTES: Final = 1 << 18

_PromptCount = Annotated[int, Meta(ge=1, le=PROMPTS_CAP)]
_PromptLength = Annotated[int, Meta(gt=COMPARED, le=TOKENS_CAP)]
_GreedyIds = Annotated[tuple[TokenId, ...], Meta(min_length=COMPARED, max_length=COMPARED)]


class _OfEngine(Payload, frozen=True):
    BODY = "rows"

    digest: Digest
    generation: Size
    layers: LayerRange


class ProbeRequest(_OfEngine, frozen=True):
    """Asks a node to run test prompts through its layers, so that the sender can verify the outputs.

    ``rows`` holds the concatenated inputs of all prompts, and ``lengths`` their token counts. The first prompt is a
    warm-up.
    """

    KIND = "probe"

    lengths: Annotated[tuple[_PromptLength, ...], Meta(min_length=2, max_length=PROMPTS_CAP)]
    rows: bytes

    def __post_init__(self) -> None:
        _check_rows(self.rows, sum(self.lengths))

    @property
    def row_bytes(self) -> int:
        return len(self.rows) // sum(self.lengths)

    def prompts(self) -> list[bytes]:
        """Split the concatenated inputs into one byte string per prompt."""
        found, at = [], 0
        for length in self.lengths:
            found.append(self.rows[at : at + length * self.row_bytes])
            at += length * self.row_bytes
        return found


class ProbeAnswer(_OfEngine, frozen=True):
    """The response to a probe: the last four hidden states of each prompt except the warm-up.

    The model's final stage also returns the greedy token ids.
    """

    KIND = "probed"
    SPARSE = ("greedy",)

    rows: tuple[bytes, ...] = field(name="prompts")
    greedy: tuple[_GreedyIds, ...] = ()

    def __post_init__(self) -> None:
        if self.greedy and len(self.greedy) != len(self.rows):
            raise ValueError(f"greedy: expected {COMPARED} token ids per prompt")

    def to_wire(self) -> object:
        return {**self.fields(), "prompts": len(self.rows), "rows": b"".join(self.rows)}

    @classmethod
    def from_wire_untrusted(cls, fields: dict[str, Any]) -> dict[str, Any]:
        count, body = convert_untrusted(fields.get("prompts"), _PromptCount), fields["rows"]
        if not body or len(body) % (count * COMPARED):
            raise BadFrame(f"{len(body)} bytes are not the rows of {count} prompts")
        size = len(body) // count
        return {**fields, "prompts": [body[at : at + size] for at in range(0, len(body), size)]}


class SpotRows(_OfEngine, frozen=True):
    """Asks a node to run the inputs of a prompt's first ``n`` tokens through ``layers``, without opening a session.

    The sender compares the result with another replica's (a spot check).
    """

    KIND = "probe.rows"

    n: Annotated[int, Meta(ge=2, le=ROWS_CAP)]
    rows: bytes

    def __post_init__(self) -> None:
        _check_rows(self.rows, self.n)


class SpotAnswer(SpotRows, frozen=True):
    """The response to a spot check: the hidden states that ``layers`` computed."""

    KIND = "probe.ran"


def _check_rows(rows: bytes, n: int) -> None:
    if not rows or len(rows) % n or len(rows) > n * _ROW_CAP_BYTES:
        raise ValueError(f"{len(rows)} bytes are not {n} rows")
