"""Moves the pin of llama.cpp: ``python -m tests.move_pin BINDINGS RELEASE``. `make pin` runs this and then the checks.

Nothing is written until every hash is known, and the bindings are known to be written for that release.
"""

import hashlib
import io
import json
import re
import sys
import tarfile
from pathlib import Path

from meshd.inference.llama_engine.location import BINDINGS, COMMIT, RELEASE, SIGNATURE, VERSION
from meshd.install import archives, bootstrap, downloads, llama, release_hashes
from meshd.install.bootstrap import InstallFailed

TAG_URL = "https://api.github.com/repos/ggml-org/llama.cpp/git/ref/tags/{tag}"
LOCATION = "meshd/inference/llama_engine/location.py"
WITH_BINDINGS = ("pyproject.toml", "constraints.txt", "meshd/fleet/constraints.txt")
WITH_RELEASE = (LOCATION, "docs/install.md")
COMMIT_FILE = ".git/modules/vendor/llama.cpp/HEAD"
VERSION_FILE = "vendor/llama.cpp/CMakeLists.txt"


def vendored(source):
    """Return the commit and the version of the llama.cpp in the source archive of the bindings."""
    texts = {}
    with tarfile.open(fileobj=io.BytesIO(source), mode="r|gz") as tar:
        for member in tar:
            if (name := member.name.partition("/")[2]) in (COMMIT_FILE, VERSION_FILE):
                texts[name] = tar.extractfile(member).read().decode()
    numbers = re.findall(r"set\(LLAMA_VERSION_(?:MAJOR|MINOR|PATCH) (\d+)\)", texts.get(VERSION_FILE, ""))
    if COMMIT_FILE not in texts or len(numbers) != 3:
        raise InstallFailed(f"the bindings do not name their llama.cpp in {COMMIT_FILE} and {VERSION_FILE}")
    return texts[COMMIT_FILE].strip(), ".".join(numbers)


def hash_edits(release):
    """Yield the old and the new entry for each hash in `archives`."""
    for old in archives.all_files():
        name = old.name.replace(RELEASE, release.name)
        if name not in release.files:
            raise InstallFailed(
                f"GitHub has no hash of {name}; adapt meshd/install/archives.py and prerequisites.py first"
            )
        kind = re.search(r"-bin-(.*)\.(zip|tar\.gz)", name)[1]
        yield f'"{kind}": "{old.sha256}"', f'"{kind}": "{release.files[name]}"'


def moved(root, bindings, named):
    """Return the new text of each file under ``root`` that names the pin."""
    release = release_hashes.published(named)
    address = bootstrap.address_of("llama-cpp-python", f"{llama.PACKAGE}-{bindings}.tar.gz", Path(sys.executable))
    source = downloads.read(address, downloads.MAX_BYTES)
    commit, version = vendored(source)
    tagged = json.loads(downloads.read(TAG_URL.format(tag=release.name), 1 << 20))["object"]["sha"]
    if tagged != commit:
        raise InstallFailed(f"the bindings {bindings} are for commit {commit[:9]}, but {release.name} is {tagged[:9]}")
    edits = [
        *((name, f"python=={llama.VERSION}", f"python=={bindings}") for name in WITH_BINDINGS),
        *((name, RELEASE, release.name) for name in WITH_RELEASE),
        *(("meshd/install/archives.py", *edit) for edit in hash_edits(release)),
        ("meshd/install/llama.py", llama.SOURCE.sha256, hashlib.sha256(source).hexdigest()),
        (LOCATION, f'"{VERSION}"', f'"{version}"'),
        (LOCATION, f'BINDINGS: Final = "{BINDINGS}"', f'BINDINGS: Final = "{bindings}"'),
        (LOCATION, f'"{COMMIT}"', f'"{commit[:7]}"'),
    ]
    texts = {name: (root / name).read_text(encoding="utf-8") for name, _, _ in edits}
    for name, old, new in edits:
        if old not in texts[name]:
            raise InstallFailed(f"{name} no longer has {old}")
        texts[name] = texts[name].replace(old, new)
    return texts


def record_signature():
    """Write the installed pin's signature into the source. `make pin` calls this after it has installed the new pin."""
    from meshd.inference.llama_engine.conformance.signature import probe_signature

    path = Path(__file__).parents[1] / LOCATION
    path.write_text(path.read_text(encoding="utf-8").replace(SIGNATURE, probe_signature()), encoding="utf-8")


def main(arguments):
    if len(arguments) != 2 or not release_hashes.is_release(arguments[1]):
        sys.exit("usage: make pin BINDINGS=0.3.39 RELEASE=b12700")
    root = Path(__file__).parents[1]
    try:
        texts = moved(root, *arguments)
    except InstallFailed as failed:
        sys.exit(f"the pin is not moved: {failed}")
    for name, text in texts.items():
        (root / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main(sys.argv[1:])
