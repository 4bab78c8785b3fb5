"""A programmer's machine without a network: real agents, a project, and meshd's API before a scripted model."""

import ctypes
import json
import os
import sys
from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from meshd.api.app import App
from meshd.api.http.guards import Access, ApiKey, Guards
from meshd.api.http.message import Right
from meshd.directory import Directory
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import HERMES
from meshd.vocabulary import CAPABILITY_VERSION
from tests.api.rig import SPEC, Rig, member, served
from tests.devices.machines.provider import other_provider
from tests.devices.supplies.agents import path_with_agents
from tests.devices.supplies.cache import run
from tests.fakes.chain import N1, FakeChain
from tests.fakes.text import EOS, ByteText
from tests.inference.text.lazy_checks import rejected

KEY = "the-key-of-this-room"
FILE = "greeting.txt"
CONTENT = "helo from the kitchen"
ONE_TASK = {  # the arguments before a task that may edit files
    "claude": ("--permission-mode", "acceptEdits", "-p"),
    "codex": ("exec", "--sandbox", "workspace-write"),
    "opencode": ("run",),
    "aider": ("--yes-always", "--no-show-release-notes", "--no-analytics", "--no-check-update", "--message"),
}
_CLONE_NEWNET = 0x40000000
_GENERATING = ("/v1/messages", "/v1/responses", "/v1/chat/completions")


@contextmanager
def only_loopback():
    """Move this thread, and all that it starts, into a new network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open("rb") as before:
        assert libc.unshare(_CLONE_NEWNET) == 0, f"a network namespace needs root: {os.strerror(ctypes.get_errno())}"
        try:
            run("ip", "link", "set", "lo", "up")
            yield
        finally:
            libc.setns(before.fileno(), _CLONE_NEWNET)


@dataclass
class _ScriptedChain(FakeChain):
    script: Callable[[str], str] = str

    def generate(self, request):
        answer = self.script(bytes(list(request.prompt)).decode())
        if HERMES.opener in answer:  # The agent's tools have a grammar, which allows the scripted call.
            assert rejected(request.constraint, answer) is None
        session = os.urandom(16).hex()  # the ids of calls follow from it
        return FakeChain((*answer.encode(), EOS), step=5, session=session).generate(request)


@dataclass
class Workstation:
    """``requests`` has the path, headers and body of each request for an answer. ``elsewhere``: see `other_provider`."""

    home: Path
    variables: dict
    requests: list = field(default_factory=list)
    elsewhere: list = field(default_factory=list)

    @property
    def project(self):
        return self.home / "project"

    def run(self, *command):
        """Run a command in the project, and return what it has printed."""
        return run("timeout", "300", *command, cwd=self.project, env=self.variables)

    def meshd(self, *words):
        return self.run(sys.executable, "-m", "meshd", *words)

    def launch(self, agent, task, *flags):
        """Give an agent one task through `meshd launch`, and return all that both have printed."""
        return self.meshd("launch", agent, "--", *ONE_TASK[agent], task, *flags)


def _recording(requests):
    class RecordingApp(App):
        def plan(self, head, authority):
            plan = super().plan(head, authority)

            async def answer(request, writer):
                body = json.loads(request.body)
                requests.append({"path": request.path, "headers": dict(request.headers), "body": body})
                return await plan.answer(request, writer)

            return replace(plan, answer=answer) if head.path in _GENERATING else plan

    return RecordingApp


@contextmanager
def workstation(home, script):
    """Yield a `Workstation` whose model answers with ``script(prompt)``. Agents get none of the caller's variables."""
    variables = {
        "HOME": str(home),
        "PATH": path_with_agents(),
        "PYTHONPATH": str(Path(__file__).parents[3]),
        "MESHD_API_KEY": KEY,
    }
    machine = Workstation(home, variables)
    machine.project.mkdir(parents=True, exist_ok=True)
    (machine.project / FILE).write_text(f"{CONTENT}\n")
    (home / ".gitconfig").write_text("[user]\nname = Ada\nemail = ada@example.org\n")
    run("sh", "-c", "git init && git add . && git commit -m Begin", cwd=machine.project, env=variables)
    text = ByteText(TemplateFacts(tools=HERMES))
    rig = Rig(_ScriptedChain(script=script), text, replace(SPEC, context=200_000))  # a token is a byte
    rig.directory = Directory(N1).replace([member(N1, "n1", (0, 30), capability_version=CAPABILITY_VERSION)])
    guards = Guards(Access((ApiKey.of(KEY, Right.INFER),), trust_loopback=False))
    with (
        only_loopback(),
        other_provider() as machine.elsewhere,
        served(rig, guards=guards, app=_recording(machine.requests)) as url,
    ):
        variables["MESHD_URL"] = url
        yield machine
