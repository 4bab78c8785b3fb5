"""Distributed prefix caching: a request starts from KV state that the room has already computed.

Start with `warm_routes.py`, in which the entry node finds the route that has the state (see also `affinity.py` and
`kv_space.py`). It then queries that route's hops (`prefix_lookup.py`), and each hop searches its memory, its disk and
its peers (`lookup.py`). Concurrent prompts share one prefill (`shared_prefill.py`), and a chat's next turn is prefilled
in advance (`prewarm.py`). `thresholds.py` defines when each is worthwhile. Reuse only saves time, and never changes the
output.
"""
