"""The minimum sizes at which each kind of prefix reuse is worthwhile. Times are estimated prefill times."""

from typing import Final

# For a prompt of at least this many tokens, the entry node queries the prefix caches on its route. A shorter prompt has
# no complete cache block.
ASK_TOKENS: Final = 64
# A chat prompt that is shorter than `ASK_TOKENS` is still looked up in the prefix cache if it runs on a single node and
# its prefill would take at least this long.
ASK_S: Final = 0.1

# For a prompt of at least this many tokens, the entry node asks the whole room for cached KV state and free memory. A
# shorter prompt is faster to prefill.
LOCATE_TOKENS: Final = 256

# Concurrent requests wait to share the prefill of a common prefix only if their prefill would take at least this long.
SHARE_S: Final = 0.25

# Prompts of at least this length are remembered, to explain later cache misses.
EXPLAIN_TOKENS: Final = 128

# A hop fetches KV state from a peer only if computing it would take at least this long.
FETCH_S: Final = 0.1

# A request waits for memory if that lets it reuse at least this many tokens, of a running session or of its own chat.
WAIT_TOKENS: Final = 256

# A stage adds a cache breakpoint at the end of a previously seen prefix if it has to recompute at least this many
# tokens of that prefix.
MIN_BREAKPOINT_TOKENS: Final = 256

# A conversation's KV cache is saved to disk once it has this many tokens.
SAVE_TOKENS: Final = 512
# A saved conversation is extended on disk whenever it has grown by this many tokens.
APPEND_TOKENS: Final = 256
