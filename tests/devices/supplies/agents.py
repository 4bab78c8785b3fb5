"""The real coding agents, from their makers' packages."""

import os
import sys
from pathlib import Path

from tests.devices.supplies.cache import cached, run

FROM_NPM = ("@anthropic-ai/claude-code@2.1", "@openai/codex@0.177", "opencode-ai@1.19")
FROM_PYPI = ("aider-chat==0.86.*",)


def _npm_install(folder, *packages):
    run("npm", "install", "--prefix", folder, "--no-audit", "--no-fund", *packages)


@cached
def _opencode(folder, package):
    _npm_install(folder, package)


@cached
def _agents(folder, from_npm, from_pypi):
    _npm_install(folder, *from_npm)
    run(sys.executable, "-m", "venv", folder)
    run(folder / "bin" / "pip", "install", "--no-compile", *from_pypi)


def path_with_agents():
    """Return a PATH that has all agents. AGENTS_ENV names a folder with other versions, installed in the same way."""
    folder = Path(os.environ.get("AGENTS_ENV") or _agents(FROM_NPM, FROM_PYPI)).absolute()
    return f"{folder}/bin:{folder}/node_modules/.bin:{os.environ['PATH']}"


def opencode_2(version):
    """Return the folder of OpenCode 2's program, which has the name of version 1's."""
    return _opencode(f"@opencode/cli@{version}") / "node_modules" / ".bin"
