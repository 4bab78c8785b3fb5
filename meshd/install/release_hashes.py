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
from meshd.install import archives, downloads
from meshd.install.archives import Archive
from meshd.install.bootstrap import InstallFailed
from meshd.install.llama_choice import LlamaChoice, counterpart

LISTING: Final = "https://api.github.com/repos/ggml-org/llama.cpp/releases/tags/{tag}"
# At most this many bytes of GitHub's description of the release are read.
_LISTING_BYTES: Final = 4 << 20
_BUILD_TAG: Final = re.compile(r"b[0-9]{1,9}")
_VERSION: Final = re.compile(r"v?[0-9]+\.[0-9]+\.[0-9]+")
# A version such as v1.1.0 has no archives of its own. This file of its release names the build that has them.
_BUILD_TAG_FILE: Final = "nightly-tag.txt"


def is_release(text: str) -> bool:
    """Return whether a text has the form of a release's name, such as b12700, v1.1.0 or 1.1.0."""
    return bool(_BUILD_TAG.fullmatch(text) or _VERSION.fullmatch(text))


def published(release: str) -> LlamaChoice:
    """Return a release with the hashes of those archives that meshd can use on some platform."""
    try:
        tag = release if _BUILD_TAG.fullmatch(release) else _build_tag(f"v{release.removeprefix('v')}")
        hashes = hashes_untrusted(downloads.read(LISTING.format(tag=tag), _LISTING_BYTES))
        files = (counterpart(pinned, tag, hashes) for pinned in archives.all_files())
        return LlamaChoice(tag, {file.name: file.sha256 for file in files if file.sha256})
    except (InstallFailed, ValueError) as failed:
        raise InstallFailed(
            f"GitHub does not tell the hashes of llama.cpp {release}: {failed}; "
            "check the name, or unpack that release yourself and name its folder"
        ) from None


def _build_tag(version: str) -> str:
    url = f"{archives.RELEASE_URL.format(tag=version)}/{_BUILD_TAG_FILE}"
    tag = downloads.read(url, _LISTING_BYTES).decode(errors="replace").strip()
    if not _BUILD_TAG.fullmatch(tag):
        raise InstallFailed(f"its {_BUILD_TAG_FILE} names no build")
    return tag


def with_hashes(archive: Archive) -> Archive:
    """Return the archive with a SHA-256 for each of its files. GitHub is queried only if a hash is missing."""
    if archive.is_pinned:
        return archive
    try:
        listing = downloads.read(LISTING.format(tag=RELEASE), _LISTING_BYTES)
        files = tuple(replace(file, sha256=file.sha256 or hash_untrusted(listing, file.name)) for file in archive.files)
    except InstallFailed as failed:
        raise InstallFailed(f"its hash is not pinned, and GitHub does not tell it: {failed}") from None
    return replace(archive, files=files)


def hash_untrusted(listing: bytes, name: str) -> str:
    """Return the SHA-256 of the file ``name`` in GitHub's description of a release."""
    if (found := hashes_untrusted(listing).get(name)) is None:
        raise InstallFailed(f"its list has no SHA-256 of {name}")
    return found


def hashes_untrusted(listing: bytes) -> dict[str, str]:
    """Return the SHA-256 of each file in GitHub's description of a release. Files from before June 2025 have none."""
    try:
        digests = {str(asset["name"]): str(asset.get("digest")) for asset in json.loads(listing)["assets"]}
    except (ValueError, LookupError, TypeError, RecursionError):
        raise InstallFailed("its list of the release's files cannot be read") from None
    return {name: found[1] for name, text in digests.items() if (found := re.fullmatch(r"sha256:([0-9a-f]{64})", text))}
