"""A cache of Python's compiler, keyed by the source text, for all processes of a virtual environment. `.ci/run` uses it.

Python compiles the methods of every dataclass at each start, which is a quarter of a daemon's imports. Its own bytecode files
are keyed by path, so every copy of meshd that a test installs is compiled again too. The code that runs is the same with and
without this cache, whose files may be deleted at any time.

``python -m tests.compile_cache FOLDER`` adds it to the running environment, until compile_cache.pth is deleted there.
"""

import _imp
import dataclasses
import marshal
import sys
from _blake2 import blake2b  # hashlib would load OpenSSL into every process.
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from io import FileIO
from os import replace, urandom  # Tests patch the attributes of `os`.


def compiled(folder, source, filename):
    """Return the code of a module's ``source``, which is bytes."""
    key = blake2b(f"{sys.hexversion} {sys.flags.optimize} ".encode() + source, digest_size=16).hexdigest()
    path = f"{folder}/{key}"
    try:
        with FileIO(path) as file:
            code = marshal.loads(file.read())
    except (OSError, EOFError, ValueError):
        code = compile(source, filename, "exec", dont_inherit=True)
        with suppress(OSError):
            _save(path, marshal.dumps(code))
    _imp._fix_co_filename(code, filename)
    return code


def _save(path, content):
    draft = f"{path}.{urandom(8).hex()}"
    with FileIO(draft, "x") as file:
        file.write(content)  # After a short write, the next reader compiles again.
    replace(draft, path)  # noqa: PTH105 - Not every process needs pathlib.


def enable(folder):
    """Make this process compile its modules and dataclasses through the cache in ``folder``."""
    uncached = SourceFileLoader.source_to_code

    def source_to_code(loader, data, path, *more, **options):
        if options or not isinstance(data, bytes):
            return uncached(loader, data, path, *more, **options)
        return compiled(folder, data, str(path))

    SourceFileLoader.source_to_code = source_to_code
    dataclasses.exec = lambda source, *scopes: exec(compiled(folder, source.encode(), "<string>"), *scopes)


def install(folder):
    """Make every later process of the running environment call `enable`."""
    import shutil
    import sysconfig
    from pathlib import Path

    module = Path(shutil.copy(__file__, sysconfig.get_path("purelib")))
    module.with_suffix(".pth").write_text(f"import compile_cache; compile_cache.enable({folder!a})\n", encoding="ascii")


if __name__ == "__main__":
    install(sys.argv[1])
