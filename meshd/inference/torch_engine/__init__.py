"""The torch engine, which runs safetensors models with transformers in its own process.

No other process imports torch or transformers, and `lean` keeps those imports small. Start reading at `stage`, then
`model` for how a model is sharded and `determinism` for batch invariance.
"""

from meshd.inference.torch_engine import lean

lean.install()
