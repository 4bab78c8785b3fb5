"""User overrides for a pulled model: its name, chat template and projector.

The template is stored as a tokenizer file. The model therefore gets its own digest, and every entry node renders the
same prompts. Raises UsageError, or OSError from the disk.
"""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd import user_text
from meshd.errors import UsageError
from meshd.models.download.huggingface.hub import SMALL_FILES
from meshd.models.formats.checkpoint import INDEX_FILE
from meshd.models.formats.sidecars import SIDECARS
from meshd.models.storage.store import StoredModel
from meshd.models.tokenizer.tokenizer_json import TEMPLATE_FILE
from meshd.vocabulary import is_model_name

_TEMPLATE_CAP_BYTES: Final = 1 << 20  # Larger chat template files are rejected. The longest known template is 60 kB.


@dataclass(frozen=True, slots=True)
class Variant:
    """A user's overrides for a model's name, chat template and projector. A field that is None overrides nothing."""

    name: str | None = None
    template: str | None = None
    mmproj: Path | None = None

    @classmethod
    def of(cls, name: str | None, template_file: Path | None, mmproj: Path | None = None) -> Variant | None:
        """Build the overrides, validating the name and reading the template file. Returns None if all arguments are None."""
        if name is not None and (not is_model_name(name) or "@" in name or name.startswith("hash:")):
            raise UsageError(f"--name {name[:200]!r} cannot name a model: use letters, digits, dots and dashes")
        template = None if template_file is None else _read_template(template_file)
        if mmproj is not None and not mmproj.is_file():
            raise UsageError(f"--mmproj {mmproj}: no such file")
        return None if name is None and template is None and mmproj is None else cls(name, template, mmproj)

    @property
    def parts(self) -> tuple[str, ...]:
        """The names of the files that the user supplied ("template", "projector"), as recorded in `Provenance.own`."""
        given = {"template": self.template, "projector": self.mmproj}
        return tuple(part for part, value in given.items() if value is not None)

    def apply(self, folder: Path) -> None:
        """Write the user's chat template, if any, into a model folder that is not installed yet."""
        if self.template is not None:
            (folder / TEMPLATE_FILE).unlink(missing_ok=True)  # The file may be a hard link to a download.
            (folder / TEMPLATE_FILE).write_bytes(self.template.encode())


def share_files(model: StoredModel, folder: Path) -> dict[str, str]:
    """Copy a complete model's files into an empty folder, and return its tensor hashes.

    The weights are hard-linked if the file system supports it.
    """
    for name in (*SMALL_FILES, INDEX_FILE):
        if (model.path / name).is_file():
            shutil.copyfile(model.path / name, folder / name)
    sidecars = [file for file in SIDECARS if (model.path / file).is_file()]
    for name in {*sidecars, *(record.file for record in model.manifest.tensors.values())}:
        try:
            os.link(model.path / name, folder / name)
        except (OSError, AttributeError):  # Termux's Python lacks `os.link`.
            shutil.copyfile(model.path / name, folder / name)
    return {name: record.sha256 for name, record in model.manifest.tensors.items()}


def _read_template(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(_TEMPLATE_CAP_BYTES + 1)
        if len(data) > _TEMPLATE_CAP_BYTES:
            raise UsageError(f"--chat-template {path} is above {_TEMPLATE_CAP_BYTES >> 20} MB, so it is no template")
        template = user_text.decode(data).replace("\r\n", "\n")
    except (OSError, user_text.Unreadable) as error:
        raise UsageError(f"--chat-template {path} cannot be read: {error}") from None
    if not template.strip():
        raise UsageError(f"--chat-template {path} is empty")
    return template
