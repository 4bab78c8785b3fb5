"""GGUF files whose metadata is changed."""

from __future__ import annotations

from unittest import mock

import gguf

from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.tiny_gguf import tiny_gguf

QUESTION = [{"role": "user", "content": "the"}]
KINDS = {bool: "BOOL", int: "UINT32", str: "STRING", bytes: "STRING", list: "ARRAY"}


def changed_gguf(path, **keys):
    """A tiny model with these keys below ``tokenizer.`` (or ``general.name``); None removes one."""
    write = gguf.GGUFWriter.write_header_to_file

    def with_keys(writer):
        for name, value in {"chat_template": CHATML, **keys}.items():
            key = {"name": "general.name", "tool_use": "tokenizer.chat_template.tool_use"}.get(name)
            key = key or ("tokenizer.chat_template" if name == "chat_template" else f"tokenizer.ggml.{name}")
            writer.kv_data[0].pop(key, None)
            if value is not None:
                writer.add_key_value(key, value, gguf.GGUFValueType[KINDS[type(value)]])
        write(writer)

    with mock.patch.object(gguf.GGUFWriter, "write_header_to_file", with_keys):
        return tiny_gguf(path, layers=1, kind="F16")
