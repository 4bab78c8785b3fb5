"""Compiles missing kernels and reports progress: ``python -m meshd.install.kernels``.

An installation from source compiles only the best kernels for this device. Others are compiled on demand: for a device
that is invited, equipped or upgraded from here, or after this device's CPU changes. This module needs only the standard
library.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

from meshd.inference.llama_engine.kernels import build
from meshd.install import compiler
from meshd.install.bootstrap import PROGRESS_S, InstallFailed, note


def supply(targets: Iterable[build.Target], *, offline: bool = False, say: Callable[[str], None] = note) -> None:
    """Compile any missing ``targets`` into the user's cache. Raises InstallFailed."""
    lacking = [target for target in dict.fromkeys(targets) if build.find(target) is None]
    if not lacking:
        return
    names = ", ".join(target.file for target in lacking)
    try:
        if offline and build.compiler() is None:
            raise InstallFailed("this device has no compiler, and is set to fetch none")
        compiler.fetch()
        say(f"compiling meshd's kernels {names}, once; each takes about 20 s of a desktop's core")
        _compile(lacking, say)
    except (InstallFailed, OSError) as error:
        raise InstallFailed(f"meshd's kernels {names} cannot be compiled: {error}") from None


def _compile(targets: Sequence[build.Target], say: Callable[[str], None]) -> None:
    began = time.monotonic()
    pool = ThreadPoolExecutor(os.cpu_count())
    try:
        jobs = [pool.submit(build.cached, target) for target in targets]
        while running := wait(jobs, PROGRESS_S).not_done:
            say(f"  {time.monotonic() - began:.0f} s: compiling kernels, {len(running)} of {len(jobs)} left")
        for job in jobs:
            job.result()
    except subprocess.CalledProcessError as error:
        raise InstallFailed(f"the compiler has ended with {error.returncode}") from None
    except subprocess.TimeoutExpired:
        raise InstallFailed(f"the compiler has not ended after {build.COMPILE_S / 60:g} minutes") from None
    finally:
        pool.shutdown(cancel_futures=True)


def keep(target: build.Target, library: bytes) -> Path:
    """Save a kernel library that another device has compiled, and return its path. Raises OSError.

    The library is stored in meshd's package folder or, if that fails, in the user's cache.
    """
    try:
        return build.store(target.path, library)
    except OSError:
        return build.store(build.cached_path(target), library)


def main() -> None:
    """Compile the kernels that are named on the command line."""
    groups = {"best": build.best_targets(), "own": build.own_targets(), "all": list(build.TARGETS)}
    choices = groups | {file: [target] for file, target in build.BY_FILE.items()}
    parser = argparse.ArgumentParser(
        description="Compile meshd's kernels into the user's cache, unless they are there."
    )
    parser.add_argument("which", choices=choices, help="this device's best, all that it runs, every device's, or one")
    parser.add_argument("--offline", action="store_true", help="fetch no compiler")
    parser.add_argument("--install", action="store_true", help="also copy them into the package")
    asked = parser.parse_args()
    try:
        supply(choices[asked.which], offline=asked.offline)
    except InstallFailed as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
    if asked.install:
        build.build(choices[asked.which])


if __name__ == "__main__":
    main()
