"""The minimum sizes at which each kind of prefix reuse is worthwhile. Times are estimated prefill times."""

from typing import Final

# From this size, the entry node queries the caches on its route. A shorter prompt has no complete block.
ASK_TOKENS: Final = 64
ASK_S: Final = 0.1

# From this size, the entry node queries the whole room for state and free memory. A shorter prompt is faster to
# prefill.
LOCATE_TOKENS: Final = 256

# Prompts that take at least this long wait for each other to share a prefill.
SHARE_S: Final = 0.25

# Prompts of at least this length are remembered, to explain later cache misses.
EXPLAIN_TOKENS: Final = 128

# A hop fetches KV state from a peer only if computing it would take at least this long.
FETCH_S: Final = 0.1

# A hop waits for memory if that lets it reuse at least this many tokens from a running session.
WAIT_TOKENS: Final = 256

# A hop sets a cache breakpoint if it must recompute at least this many previously seen tokens.
MARK_TOKENS: Final = 256

# A conversation is saved to disk at the first size, and again whenever it has grown by the second.
SAVE_TOKENS: Final = 512
APPEND_TOKENS: Final = 256
