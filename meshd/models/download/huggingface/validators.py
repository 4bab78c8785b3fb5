"""Checks from its headers that an HTTP response belongs to the version of a file that is being downloaded."""

from __future__ import annotations

import re
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any

from meshd.models.download.source_hashes import is_hash


@dataclass(frozen=True, slots=True)
class FileValidator:
    """A value that changes whenever a remote file does, and the response headers that may carry it."""

    value: str
    headers: tuple[str, ...]

    @classmethod
    def of_etag(cls, etag: str) -> FileValidator:
        """Return the validator for a file's ETag.

        An ETag that is a content hash is compared only with ``X-Linked-ETag``, because the Hub's CDN sends a different
        value in the ``ETag`` header.
        """
        return cls(etag, ("X-Linked-ETag",) if is_hash(etag) else ("X-Linked-ETag", "ETag"))

    def contradicts(self, response: Any) -> bool:
        """Return whether a response is for a different version of the file, judging by its headers and its redirects.

        Returns False if none of the headers states a version.
        """
        values = [hop.headers.get(name) for hop in (*response.history, response) for name in self.headers]
        versions = {value.removeprefix("W/").strip('"') for value in values if value}
        return bool(versions) and self.value not in versions


def stated_size(response: Any) -> int | None:
    """Return the size of the whole file according to a response; None if it does not say."""
    header = "Content-Range" if response.status_code == HTTPStatus.PARTIAL_CONTENT else "Content-Length"
    size = re.search(r"(?:^|/)([0-9]{1,20})$", response.headers.get(header, ""))
    return int(size[1]) if size else None
