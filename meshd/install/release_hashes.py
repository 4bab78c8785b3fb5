"""Looks up GitHub's published hashes for llama.cpp release files that have no pinned hash.

The hashes come directly from GitHub over HTTPS, never from a mirror or a peer, so the file itself can still come from
any source. Unlike a pinned hash, they cannot detect a file that was replaced on GitHub. Failures raise InstallFailed.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from typing import Final

from meshd.inference.llama_engine.location import RELEASE
from meshd.install import downloads
from meshd.install.archives import Archive
from meshd.install.bootstrap import InstallFailed

LISTING: Final = f"https://api.github.com/repos/ggml-org/llama.cpp/releases/tags/{RELEASE}"
# At most this many bytes of GitHub's description of the release are read.
_LISTING_BYTES: Final = 4 << 20


def with_hashes(archive: Archive) -> Archive:
    """Return the archive with a SHA-256 for each of its files. GitHub is queried only if a hash is missing."""
    if archive.is_pinned:
        return archive
    try:
        listing = downloads.read(LISTING, _LISTING_BYTES)
        files = tuple(replace(file, sha256=file.sha256 or hash_untrusted(listing, file.name)) for file in archive.files)
    except InstallFailed as failed:
        raise InstallFailed(f"its hash is not pinned, and GitHub does not tell it: {failed}") from None
    return replace(archive, files=files)


def hash_untrusted(listing: bytes, name: str) -> str:
    """Return the SHA-256 of the file ``name`` in GitHub's description of a release."""
    try:
        digests = {asset["name"]: asset.get("digest") for asset in json.loads(listing)["assets"]}
    except (ValueError, LookupError, TypeError, RecursionError):
        raise InstallFailed("its list of the release's files cannot be read") from None
    found = re.fullmatch(r"sha256:([0-9a-f]{64})", str(digests.get(name)))
    if found is None:
        raise InstallFailed(f"its list has no SHA-256 of {name}")
    return found[1]
