"""Writes a small qspec."""

from __future__ import annotations

import struct

from meshd.models.formats.qspec import QspecWriter, golden_prompts
from meshd.models.storage.store import StoredModel


def write_qspec(model: StoredModel) -> None:
    spec = model.manifest.spec
    prompts = golden_prompts(spec.vocab_size, ())
    writer = QspecWriter(model.qspec, spec, prompts)
    for number, ids in enumerate(prompts):
        for boundary in range(spec.num_layers + 1):
            values = [1.0 + boundary] * (len(ids) * spec.hidden_size)
            writer.residual(number, boundary, struct.pack(f"<{len(values)}f", *values))
        writer.ends(number, ids, [2.0] * len(ids))
