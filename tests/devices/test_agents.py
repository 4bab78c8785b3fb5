"""``make test-agents``: each real coding agent reads a file and edits it, through `meshd launch`.

The model is a script. The user has settings for another provider and a proxy, and both lead nowhere.
"""

import json

import pytest

from meshd.cli.launch.agents import AGENTS
from tests.devices.machines.workstation import CONTENT, FILE, workstation

MENDED = CONTENT.replace("helo", "hello")
DONE = "The spelling is mended."
NOWHERE = "http://127.0.0.1:9"
OWN_VARIABLES = {
    **dict.fromkeys(("http_proxy", "HTTP_PROXY", "ANTHROPIC_BASE_URL", "OPENAI_BASE_URL"), NOWHERE),
    **dict.fromkeys(("ANTHROPIC_API_KEY", "OPENAI_API_KEY"), "own-secret"),
}
OWN_FILES = {
    ".claude/settings.json": json.dumps(
        {"model": "other", "env": {"ANTHROPIC_BASE_URL": NOWHERE, "ANTHROPIC_AUTH_TOKEN": "own-secret"}}
    ),
    ".codex/config.toml": (
        f"model = 'other'\nmodel_provider = 'own'\n[model_providers.own]\nname = 'own'\nbase_url = '{NOWHERE}'\n"
    ),
    ".config/opencode/opencode.json": json.dumps(
        {"$schema": "https://opencode.ai/config.json", "model": "openai/other", "enabled_providers": ["openai"]}
    ),
    ".aider.conf.yml": f"model: other\nweak-model: other\nopenai-api-key: own-secret\nopenai-api-base: {NOWHERE}\n",
    ".env": f"OPENAI_API_KEY=own-secret\nOPENAI_BASE_URL={NOWHERE}\n",
}
OWN_FLAGS = {"codex": ("-c", "hide_agent_reasoning=true")}


def call(name, **arguments):
    return f"<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


def reading_and_editing(agent, path):
    """Return what a model says to have the agent read the file, and what it says to have it edited."""
    return {
        "claude": (call("Read", file_path=path), call("Edit", file_path=path, old_string=CONTENT, new_string=MENDED)),
        "codex": (call("exec_command", cmd=f"cat {FILE}"), call("exec_command", cmd=f"sed -i s/helo/hello/ {FILE}")),
        "opencode": (call("read", filePath=path), call("edit", filePath=path, oldString=CONTENT, newString=MENDED)),
        "aider": (f"Please add {FILE} to the chat.", f"{FILE}\n```\n{MENDED}\n```\n"),
    }[agent]


@pytest.mark.parametrize("agent", AGENTS)
def test_an_agent_reads_a_file_and_edits_it(agent, tmp_path):
    for name, text in OWN_FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    file = tmp_path / "project" / FILE
    answers = iter(reading_and_editing(agent, str(file)))
    prompts = []

    def script(prompt):
        prompts.append(prompt)
        return next(answers, DONE)

    with workstation(tmp_path, script) as machine:
        machine.variables |= OWN_VARIABLES
        printed = machine.launch(agent, "Mend the spelling.", *OWN_FLAGS.get(agent, ()))
    assert file.read_text() == f"{MENDED}\n", printed
    assert DONE in printed
    assert [CONTENT in prompt for prompt in prompts[:2]] == [False, True]
    assert len(machine.requests) == 3, "a side request would take the room's time"
    for request in machine.requests:
        assert request["headers"]["x-mesh-agent"] == agent
        assert request["body"]["model"] == "tiny"
        assert "own-secret" not in str(request)
    assert {name: (tmp_path / name).read_text() for name in OWN_FILES} == OWN_FILES
