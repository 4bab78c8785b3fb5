"""The sizes of a model's parts in memory: its KV, its experts, its projector, and what lies on a GPU. Pure."""
