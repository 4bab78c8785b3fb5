"""Pure functions that compute a model's memory needs: KV cache, MoE experts, projector and GPU offload.

Start with `kv_budget.py`.
"""
