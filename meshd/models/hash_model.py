"""The synthetic test model ``hash:L``, which has no weights and is identified by (L, seed).

This module parses ``--model hash:L[,layer_mb=M][,step_ms=T][,seed=S][,recurrent=1][,state_kb=K]``. The simulated costs
(``layer_mb``, ``step_ms``) and the kind of state are per node and not part of the identity, so nodes of different sizes
can run the model together. Raises UsageError naming the invalid option.
"""

from __future__ import annotations

import hashlib
import re
from dataclasses import dataclass
from typing import Final

from meshd.errors import UsageError
from meshd.models.formats.manifest import DIGEST_CHARS
from meshd.vocabulary import MB, ModelSpec

# The synthetic test model has a context length of this many tokens.
CONTEXT: Final = 8192
VOCAB: Final = 256  # The vocabulary has one token for each byte value.
ROW_BYTES: Final = 16  # One token's hidden state is a hash digest of this size.
DTYPE: Final = "hash"
LAYERS_CAP: Final = 10_000
KV_BYTES: Final = 16  # Each layer caches one digest per position.

# This matches one ``name=value`` option in a synthetic model's name.
_OPTION: Final = re.compile(
    r"(?!seed=.*\.|recurrent=(?![01]\Z)|state_kb=(?![0-9]{1,4}\Z))"
    r"(layer_mb|step_ms|seed|recurrent|state_kb)=([0-9]{1,9}(?:\.[0-9]{1,6})?)\Z"
)


@dataclass(frozen=True, slots=True)
class HashModel:
    """One node's settings for the synthetic test model.

    ``step_ms`` is the time for all layers, and a stage sleeps for its fraction of it. With ``recurrent``, state is
    checkpointed as in a hybrid model. With ``state_bytes``, each layer has a state of that size beside its KV cache.
    """

    num_layers: int
    seed: int = 0
    layer_mb: float = 100.0
    step_ms: float = 0.0
    recurrent: bool = False
    state_bytes: int = 0

    @property
    def name(self) -> str:
        return f"hash:{self.num_layers}"

    @property
    def digest(self) -> str:
        return hashlib.sha256(f"meshd hash model 1 {self.num_layers} {self.seed}".encode()).hexdigest()[:DIGEST_CHARS]

    @property
    def spec(self) -> ModelSpec:
        """The synthetic test model's spec, as used for layer placement, routing and the API.

        Each layer has a simulated size of ``layer_mb``. Token ids are bytes, and there is no EOS token.
        """
        return ModelSpec(
            name=self.name,
            digest=self.digest,
            dtype=DTYPE,
            num_layers=self.num_layers,
            hidden_size=ROW_BYTES,
            vocab_size=VOCAB,
            # A layer takes at least one byte, so that it never fits on a node with zero capacity.
            layer_bytes=(max(int(self.layer_mb * MB), 1),) * self.num_layers,
            embed_bytes=0,
            head_bytes=0,
            tied=False,
            kv_bytes_per_token_layer=KV_BYTES,
            context=CONTEXT,
        )


def is_hash_model(text: str) -> bool:
    """Return whether a ``--model`` value refers to the synthetic test model, even if it is malformed."""
    return text.startswith("hash:")


def parse_hash_model(text: str) -> HashModel:
    """Read ``hash:L[,layer_mb=M][,step_ms=T][,seed=S][,recurrent=1][,state_kb=K]``."""
    head, *options = text.split(",")
    match = re.fullmatch(r"hash:([1-9][0-9]{0,4})", head.strip())
    if match is None or int(match[1]) > LAYERS_CAP:
        raise UsageError(f"--model {text!r}: hash:L with L from 1 to {LAYERS_CAP} is expected")
    seed, recurrent, sizes = 0, False, {"layer_mb": 100.0, "step_ms": 0.0}
    state_bytes = 0
    seen: set[str] = set()
    for option in options:
        found = _OPTION.match(option.strip())
        if found is None or found[1] in seen:
            raise UsageError(
                f"--model {text!r}: {option!r} is not layer_mb=M, step_ms=T, seed=S, recurrent=1 "
                "or state_kb=K (at most 9999), each once"
            )
        seen.add(found[1])
        if found[1] == "seed":
            seed = int(found[2])
        elif found[1] == "recurrent":
            recurrent = found[2] == "1"
        elif found[1] == "state_kb":
            state_bytes = int(found[2]) << 10
        else:
            sizes[found[1]] = float(found[2])
    return HashModel(int(match[1]), seed, recurrent=recurrent, state_bytes=state_bytes, **sizes)
