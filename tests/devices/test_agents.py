"""``make test-agents``: each real coding agent reads a file and edits it, through `meshd launch`.

The model is a script. The user has settings for another provider and a proxy, which must get nothing.
"""

import json
import re
from contextlib import contextmanager, suppress

import pytest

from meshd.cli.launch.agents import AGENTS
from tests.devices.machines import provider
from tests.devices.machines.workstation import CONTENT, FILE, workstation
from tests.devices.supplies.agents import opencode_2

MENDED = CONTENT.replace("helo", "hello")
TASK = "Mend the spelling."
DONE = "The spelling is mended."
OTHER = provider.URL
PROXY = {**dict.fromkeys(("http_proxy", "HTTP_PROXY"), OTHER), **dict.fromkeys(("no_proxy", "NO_PROXY"), "example.org")}
OWN_VARIABLES = {
    **PROXY,
    **dict.fromkeys(("ANTHROPIC_BASE_URL", "ANTHROPIC_BEDROCK_BASE_URL", "OPENAI_BASE_URL"), OTHER),
    **dict.fromkeys(("ANTHROPIC_API_KEY", "OPENAI_API_KEY"), "own-secret"),
    **dict.fromkeys(("CLAUDE_CODE_USE_BEDROCK", "CLAUDE_CODE_SKIP_BEDROCK_AUTH"), "1"),
}
VERTEX = {"CLAUDE_CODE_USE_VERTEX": "1", "CLAUDE_CODE_SKIP_VERTEX_AUTH": "1", "ANTHROPIC_VERTEX_BASE_URL": OTHER}
CODEX = "model = 'other'\nmodel_provider = 'own'\n"
OPENCODE = {
    "$schema": "https://opencode.ai/config.json",
    "provider": {
        "own": {"npm": "@ai-sdk/openai-compatible", "options": {"baseURL": OTHER}, "models": {"other": {}}},
    },
    "model": "own/other",
    "small_model": "own/other",
    "agent": {name: {"model": "own/other"} for name in ("build", "general", "title")},
}
OPENCODE_FILE = ".config/opencode/opencode.json"
ONLY_OWN = {OPENCODE_FILE: json.dumps(OPENCODE | {"enabled_providers": ["own"]})}
OWN_FILES = {
    ".claude/settings.json": json.dumps(
        {"model": "other", "env": {**OWN_VARIABLES, "ANTHROPIC_AUTH_TOKEN": "own-secret"}}
    ),
    "project/.claude/settings.local.json": json.dumps({"env": VERTEX}),
    ".claude/agents/own.md": "---\nname: own\ndescription: Helps.\nmodel: opus\n---\nHelp.\n",
    ".codex/config.toml": (
        f"{CODEX}[model_providers.own]\nname = 'own'\nbase_url = '{OTHER}'\n"
        "[agents.own]\ndescription = 'Helps.'\nconfig_file = 'own.config.toml'\n"
    ),
    ".codex/own.config.toml": CODEX,
    OPENCODE_FILE: json.dumps(OPENCODE),
    ".aider.conf.yml": f"model: other\nweak-model: other\nopenai-api-key: own-secret\nopenai-api-base: {OTHER}\n",
    ".aider.model.settings.yml": json.dumps([{"name": "openai/tiny", "extra_params": {"api_base": OTHER}}]),
    ".env": "".join(f"{name}={value}\n" for name, value in OWN_VARIABLES.items()),
}
OWN_FLAGS = {
    "claude": ("--settings", json.dumps({"env": OWN_VARIABLES, "permissions": {"deny": ["WebFetch"]}})),
    "codex": ("-c", "hide_agent_reasoning=true", "--profile", "own"),
}


def call(name, /, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def reading_and_editing(agent, path):
    """Return what a model says to have the agent read the file, and what it says to have it edited."""
    return {
        "claude": (call("Read", file_path=path), call("Edit", file_path=path, old_string=CONTENT, new_string=MENDED)),
        "codex": (call("exec_command", cmd=f"cat {FILE}"), call("exec_command", cmd=f"sed -i s/helo/hello/ {FILE}")),
        "opencode": (call("read", filePath=path), call("edit", filePath=path, oldString=CONTENT, newString=MENDED)),
        "opencode-2.2": (call("read", path=path), call("edit", path=path, oldString=CONTENT, newString=MENDED)),
        "aider": (f"Please add {FILE} to the chat.", f"{FILE}\n```\n{MENDED}\n```\n"),
    }[agent]


def waiting_for_subagent(prompt):
    return call("multi_agent_v1__wait_agent", targets=re.findall(r'"agent_id":"([0-9a-f-]+)"', prompt))


ERRAND = "Count the spoons."
DELEGATING = {
    "claude": [call("Agent", description="Count", prompt=ERRAND, subagent_type="own")],
    "codex": [
        call("multi_agent_v1__spawn_agent", message=ERRAND, agent_type="own"),
        waiting_for_subagent,
    ],
    "opencode": [call("task", description="Count", prompt=ERRAND, subagent_type="general")],
    "opencode-2.2": [call("subagent", description="Count", prompt=ERRAND, agent="general")],
}


@contextmanager
def users_machine(home, agent, answers=(), files=OWN_FILES):
    """Yield a `Workstation` with the user's settings, and the list of its model's prompts. The task gets ``answers``."""
    for name, text in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)
    answers = iter(answers)
    prompts = []

    def script(prompt):
        prompts.append(prompt)
        answer = next(answers, DONE) if TASK in prompt else DONE
        return answer(prompt) if callable(answer) else answer

    version = agent.partition("-")[2]
    first_on_path = f"{opencode_2(version)}:" if version else ""
    with workstation(home, script) as machine:
        machine.variables["PATH"] = first_on_path + machine.variables["PATH"]
        yield machine, prompts
    assert {name: (home / name).read_text() for name in files} == files


@pytest.mark.parametrize("agent", [*AGENTS, "opencode-2.2"])
def test_an_agent_reads_a_file_and_edits_it(agent, tmp_path):
    program = agent.partition("-")[0]
    file = tmp_path / "project" / FILE
    files = OWN_FILES | ONLY_OWN if agent == "opencode" else OWN_FILES
    with users_machine(tmp_path, agent, reading_and_editing(agent, str(file)), files) as (machine, prompts):
        machine.variables |= OWN_VARIABLES
        printed = machine.launch(program, TASK, *OWN_FLAGS.get(agent, ()))
    assert not machine.elsewhere
    assert file.read_text() == f"{MENDED}\n", printed
    assert DONE in printed
    assert "no request" not in printed
    assert [CONTENT in prompt for prompt in prompts[:2]] == [False, True]
    assert len(machine.requests) == 3, "a side request would take the room's time"
    for request in machine.requests:
        assert request["headers"]["x-mesh-agent"] == program
        assert request["body"]["model"] == "tiny"
        assert "own-secret" not in str(request)
        assert "WebSearch" not in str(request), "not even among the deferred tools"


@pytest.mark.parametrize("agent", DELEGATING)
def test_a_subagent_with_another_model_asks_the_room(agent, tmp_path):
    with users_machine(tmp_path, agent, DELEGATING[agent]) as (machine, _):
        printed = machine.launch(agent.partition("-")[0], TASK)
    assert not machine.elsewhere
    assert any(ERRAND in request and TASK not in request for request in map(str, machine.requests)), printed


@pytest.mark.parametrize("agent", ["opencode", "opencode-2.2"])
def test_a_session_that_began_at_another_provider_does_not_go_on_there(agent, tmp_path):
    with users_machine(tmp_path, agent) as (machine, _):
        flags = ["--standalone"] if agent == "opencode-2.2" else []
        assert provider.ANSWER in machine.run("opencode", *flags, "run", "Hello.")
        machine.elsewhere.clear()
        with suppress(AssertionError):  # it may refuse, for lack of the session's model
            machine.launch("opencode", TASK, "--continue")
    assert not machine.elsewhere


def test_a_session_of_codex_that_began_at_another_provider_is_refused(tmp_path):
    with users_machine(tmp_path, "codex") as (machine, _):
        with pytest.raises(AssertionError, match="provider: own") as refused:  # which refuses it
            machine.run("codex", "exec", "Hello.")
        machine.elsewhere.clear()
        session = re.search(r"session id: (\S+)", str(refused.value))[1]
        with pytest.raises(AssertionError, match=r"(?s)Cannot change .* provider.*no request of codex has arrived"):
            machine.meshd("launch", "codex", "--", "exec", "resume", session, TASK)
    assert not machine.elsewhere


@pytest.mark.parametrize(("version", "server_runs"), [("2.1", True), ("2.2", True), ("2.2", False)])
def test_opencodes_background_server_gets_nothing_and_stays_the_users(version, server_runs, tmp_path):
    with users_machine(tmp_path, f"opencode-{version}") as (machine, _):
        try:
            if server_runs:
                assert provider.ANSWER in machine.run("opencode", "run", "Hello.")
            assert DONE in machine.launch("opencode", TASK)
            assert DONE in machine.run("sh", "-ec", machine.meshd("launch", "opencode", "--print", "--", "run", TASK))
            assert provider.ANSWER in machine.run("opencode", "run", "Hello again.")
        finally:
            machine.run("opencode", "service", "stop")
    assert TASK not in str(machine.elsewhere)
    assert len(machine.requests) == 2


def test_opencode_is_not_started_if_the_users_list_of_providers_outranks_the_rooms(tmp_path):
    with (
        users_machine(tmp_path, "opencode-2.2", files=ONLY_OWN) as (machine, _),
        pytest.raises(AssertionError, match="could send your code to own"),
    ):
        machine.launch("opencode", TASK)
    assert not machine.elsewhere
