"""Writes GGUF files that have the shapes of the largest models, with random weights or none.

Tiny test models give every layer the same structure, which hides what matters for sharding and KV replication.
`families` has the published configurations, `layouts` and `blocks` turn them into metadata and tensor shapes,
`weights` fills the tensors, and `files` writes the files.
"""

from tests.models.real_shapes.families import FAMILIES
from tests.models.real_shapes.files import write_header, write_narrow, write_resized, write_scaled, write_wide

__all__ = ["FAMILIES", "write_header", "write_narrow", "write_resized", "write_scaled", "write_wide"]
