"""A stage's KV cache: cell allocation, session state, and export and import for KV replication.

Start at `interface`, then read `paged_pool` and `states`.
"""
