"""KV cache replication: each hop streams its KV state to a standby, so a failover recomputes little.

Replication is only an optimisation: normal recovery recomputes whatever is missing. `chain/prefix_cache` also uses the
replicated state (called a copy in the code) as a prefix cache. Start with `service.py`, then read `sender.py` and
`standby.py`.
"""
