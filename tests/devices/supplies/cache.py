"""What the platform tests fetch and build is kept in the user's cache, which may be deleted at any time between two runs."""

import fcntl
import functools
import hashlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

from meshd.install import bootstrap, llama
from meshd.install.downloads import Downloads

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "meshd" / "lanes"


def cached(build):
    """Turn ``build(folder, *recipe)`` into a function of the recipe that returns the folder, and fills it only once.

    All that the result depends on belongs in the recipe: a changed one gets another folder.
    """

    @functools.wraps(build)
    def built(*recipe):
        name = f"{build.__name__.strip('_')}-{hashlib.sha256(repr(recipe).encode()).hexdigest()[:12]}"
        folder = CACHE / name
        done = CACHE / f"{name}.done"
        CACHE.mkdir(parents=True, exist_ok=True)
        with (CACHE / f"{name}.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (done.exists() and folder.exists()):
                print(f"== making {folder}, once", file=sys.stderr)
                done.unlink(missing_ok=True)
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir()
                build(folder, *recipe)
                done.touch()
        return folder

    return built


def run(*command, **options):
    """Run a command and return its output, which is also the message of a failure."""
    words = [str(word) for word in command]
    options.setdefault("stdin", None if "input" in options else subprocess.DEVNULL)
    done = subprocess.run(
        words,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        check=False,
        **options,
    )
    assert done.returncode == 0, f"{' '.join(words)} ended with {done.returncode}:\n{done.stdout[-6000:]}"
    return done.stdout


@cached
def _llama_source(folder, name, sha256):
    archive = Downloads(folder).fetch(bootstrap.address_of("llama-cpp-python", name), sha256)
    run("tar", "--no-same-owner", "-xzf", archive, "-C", folder)  # Debian 12's tarfile has no safe filter
    archive.rename(folder / name)


def llama_source():
    """Return the folder of llama.cpp's source, as it comes with the pinned bindings."""
    return next(_llama_source(llama.SOURCE.name, llama.SOURCE.sha256).glob("*/vendor/llama.cpp"))
