"""Somebody who follows the README's Quick start on one device, and types no option."""

import json
import os
import subprocess
import sys

from meshd.cli.local_room import free_ports
from meshd.cli.shared import background
from meshd.system.state_folder import LOG_FILE


class Newcomer:
    """Has a state folder and ports of its own. ``variables`` are added to the environment, ``settings`` to meshd.toml."""

    def __init__(self, folder, variables, *settings):
        self.state = folder / "state"
        self.state.mkdir()
        self._variables = {**variables, "MESHD_STATE_DIR": str(self.state)}
        http, mesh = free_ports("127.0.0.1", 2)
        lines = [f'http = "127.0.0.1:{http}"', f'mesh = "127.0.0.1:{mesh}"', "mdns = false", *settings]
        (self.state / "meshd.toml").write_text("\n".join(lines))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        background.stop(self.state)

    def types(self, *words):
        command = [sys.executable, "-P", "-m", "meshd", *map(str, words)]
        variables = os.environ | self._variables
        return subprocess.run(
            command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )

    def get(self, path):
        with background.find(self.state).client() as client:
            return client.get(path)

    def gets_an_answer(self, model):
        """Return the lines of `meshd run` that say where the model runs, and why."""
        done = self.types("run", model, "Hello there", "--max-tokens", "8")
        assert (done.returncode, bool(done.stdout.strip())) == (0, True), done.stderr
        return [line.removeprefix("meshd: warning: ") for line in done.stderr.splitlines() if ", because " in line]

    def gets_an_answer_from_the_processor(self, model):
        """Return the one line that says why, which is also in the log, in /status and among doctor's findings."""
        (line,) = self.gets_an_answer(model)
        status = self.get("/status")
        assert (status["device"], status["deterministic"]) == ("cpu", True)
        assert " runs on the CPU, because " in line
        assert line in status["warnings"]
        assert line in (self.state / LOG_FILE).read_text()
        assert any(line in finding["text"] for finding in json.loads(self.types("doctor", "--json").stdout)["findings"])
        return line
