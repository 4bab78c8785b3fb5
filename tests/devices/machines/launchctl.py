"""A launchctl for one job, as its manual describes it. Arguments: a folder for its state, and then launchctl's own."""

import contextlib
import json
import plistlib
import shutil
import subprocess
import sys
from pathlib import Path

import psutil

NO_SUCH_SERVICE = 113
ALREADY_LOADED = 5


def start(folder):
    """A job gets none of the terminal's variables, and starts in the root folder."""
    job = plistlib.loads((folder / "job").read_bytes())
    variables = json.loads((folder / "variables").read_text())
    silent = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    process = subprocess.Popen(job["ProgramArguments"], env=variables, cwd="/", start_new_session=True, **silent)
    (folder / "process").write_text(json.dumps([process.pid, psutil.Process(process.pid).create_time()]))


def end(folder):
    pid, created = json.loads((folder / "process").read_text())
    with contextlib.suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        if process.create_time() == created:
            process.terminate()
            process.wait(plistlib.loads((folder / "job").read_bytes())["ExitTimeOut"])


def launchctl(folder, words):
    is_loaded = (folder / "job").exists()
    match words:
        case ["enable", _]:
            pass
        case ["bootstrap", _, _] if is_loaded:
            return ALREADY_LOADED
        case ["bootstrap", _, file]:
            shutil.copy(file, folder / "job")
            start(folder)
        case ["kickstart", "-k", _] if is_loaded:
            end(folder)
            start(folder)
        case ["bootout", _] if is_loaded:
            end(folder)
            (folder / "job").unlink()
        case ["print", _] if is_loaded:
            pass
        case _:
            return NO_SUCH_SERVICE
    return 0


if __name__ == "__main__":
    sys.exit(launchctl(Path(sys.argv[1]), sys.argv[2:]))
