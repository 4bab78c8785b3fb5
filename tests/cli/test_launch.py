"""``meshd launch`` with a stand-in for the agent. ``make test-agents`` runs the real ones."""

import json
import os
import signal
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from msgspec import structs

from meshd.api.http.message import json_response
from meshd.cli import run
from meshd.cli.launch import command, progress
from meshd.cli.launch.agents import AGENTS
from meshd.cli.launch.invocation import refuse_detours, subcommand
from meshd.cli.launch.model import AgentModel, best_instead, shortcomings
from meshd.cli.local_room import free_ports
from meshd.cli.shared.common import notes
from meshd.client import NoEntry
from meshd.errors import UsageError
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import HERMES
from meshd.links.identity.https_authority import authority_pem, limited_by_names_only
from meshd.status.documents import CacheMiss, ReadingRow, ReadPrompt, StatusDocument
from meshd.status.model import ModelState
from meshd.vocabulary import NodeId
from tests.api.rig import SPEC, TWO, Rig, member, served
from tests.cli.resources import resources
from tests.fakes import https
from tests.fakes.text import ByteText
from tests.rooms import one_line, until

KEY = "the-key-of-this-room"
REPORTING = """
files = {word: open(word).read() for word in sys.argv[1:] if os.path.isfile(word)}
print(json.dumps({"arguments": sys.argv[1:], "variables": dict(os.environ), "files": files}))
"""
OPENCODE = """
if sys.argv[1:] == ["--version"]: sys.exit(print({version!r}))
if sys.argv[1:] == ["api", "config.get", "--standalone"]: sys.exit({listing})
"""
ASKING = """
import http.client
node = http.client.HTTPConnection(os.environ["MESHD_URL"].removeprefix("http://"))
node.request("POST", "/v1/completions", '{"prompt": "a"}', {"X-Mesh-Agent": sys.argv[-1]})
node.getresponse().read()
"""
ONLY_OWN = {"*": "deny", "own": "allow"}
IDLE = StatusDocument(name="n1", layers=None, state=ModelState.READY)


@pytest.fixture
def install(tmp_path, monkeypatch):
    """A function that puts a Python program on the PATH."""
    monkeypatch.setenv("PATH", str(tmp_path))

    def installed(name, code=REPORTING, version="1.19.5", listing="print([])"):
        probes = OPENCODE.format(version=version, listing=listing)
        (tmp_path / name).write_text(f"#!{sys.executable} -S\nimport json, os, signal, sys\n{probes}{code}")
        (tmp_path / name).chmod(0o755)

    return installed


@pytest.fixture
def rig(tmp_path, monkeypatch):
    rig = Rig(text=ByteText(TemplateFacts(tools=HERMES)), spec=replace(SPEC, context=50_000))
    rig.chain.context = 40_123
    monkeypatch.setenv("MESHD_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setenv("MESHD_API_KEY", KEY)
    with served(rig) as url:
        monkeypatch.setenv("MESHD_URL", url)
        yield rig


@pytest.mark.parametrize("agent", AGENTS)
def test_an_agent_gets_the_room_and_only_its_variables_have_the_key(agent, rig, install, capfd):
    install(agent)
    assert run(["launch", agent, "--", "--print", "two words", "-help"]) == 0
    out, err = capfd.readouterr()
    got = json.loads(out)
    url = got["variables"].pop("MESHD_URL")
    for wanted in (url, "tiny", "40123", "X-Mesh-Agent"):
        assert wanted in str(got)
    assert got["arguments"][-3:] == ["--print", "two words", "-help"]
    assert got["variables"][AGENTS[agent].key_variable] == KEY
    assert KEY not in str([got["arguments"], got["files"], err])
    assert [line for line in err.splitlines() if "warning" in line and "no request" not in line] == []
    assert not any(Path(file).exists() for file in got["files"])


@pytest.mark.slow
@pytest.mark.parametrize("agent", AGENTS)
def test_an_agent_trusts_the_rooms_authority_beside_its_own(agent, install, capfd, monkeypatch, tmp_path):
    install(agent)
    name = AGENTS[agent].trust_variable
    (tmp_path / "own.pem").write_text("the user's own")
    monkeypatch.setenv(name, str(tmp_path / "own.pem"))
    monkeypatch.setenv("MESHD_API_KEY", https.GUEST)
    with https.served_by_https(Rig(text=ByteText(TemplateFacts(tools=HERMES)))) as url:
        flags = "--url", url, "--state-dir", str(tmp_path / "state")
        assert run(["launch", agent, *flags]) == 0
        got = json.loads(capfd.readouterr().out)
        assert run(["launch", agent, *flags, "--print"]) == 0
    file = got["variables"][name]
    pem = authority_pem(https.KEY)
    assert url in str(got)
    assert Path(file).read_bytes() == b"the user's own\n" + (limited_by_names_only(pem) if agent == "opencode" else pem)
    assert f"export {name}={file}\n" in capfd.readouterr().out


def test_the_users_login_and_proxy_do_not_divert_the_agent(rig, install, capfd, monkeypatch):
    install("claude")
    own = {"ANTHROPIC_API_KEY": "mine", "CLAUDE_CODE_USE_BEDROCK": "1", "NO_PROXY": "a, b", "no_proxy": "b"}
    for name, value in own.items():
        monkeypatch.setenv(name, value)
    assert run(["launch", "claude"]) == 0
    variables = json.loads(capfd.readouterr().out)["variables"]
    assert [variables.get(name) for name in own] == [None, None, "b,a,127.0.0.1", "b,a,127.0.0.1"]


@pytest.mark.parametrize(
    ("agent", "given", "passed"),
    [
        ("codex", "exec -c a=1 resume --config=b=2 -cd=3 task", "-c a=1 --config=b=2 -cd=3 exec resume task"),
        ("codex", "exec --config a=1 -- -c task", "--config a=1 exec -- -c task"),
        ("codex", "exec -c", "exec -c"),
        ("claude", "-p -c task", "-p -c task"),
    ],
)
def test_the_users_settings_for_codex_stand_with_the_rooms(agent, given, passed, rig, capfd):
    assert run(["launch", agent, "--print", "--", *given.split()]) == 0
    assert capfd.readouterr().out.endswith(f" {passed}\n")


def test_the_users_settings_for_opencode_stand_with_the_rooms(rig, install, capfd, monkeypatch):
    install("opencode")
    own = {"model": "other", "agent": {"build": {"permission": {"bash": "deny"}}}}
    monkeypatch.setenv("OPENCODE_CONFIG_CONTENT", json.dumps(own))
    assert run(["launch", "opencode"]) == 0
    settings = json.loads(json.loads(capfd.readouterr().out)["variables"]["OPENCODE_CONFIG_CONTENT"])
    assert settings["model"] == "meshd/tiny"
    assert settings["agent"]["build"] == {"permission": {"bash": "deny"}, "model": "meshd/tiny"}
    assert run(["launch", "opencode", "--print"]) == 0
    assert "replace your OPENCODE_CONFIG_CONTENT" in capfd.readouterr().err
    monkeypatch.setenv("OPENCODE_CONFIG_CONTENT", "{")
    assert run(["launch", "opencode"]) == 2
    assert "OPENCODE_CONFIG_CONTENT is not a JSON object" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "given", "passed"),
    [
        ("1.19.5", "run task", "run task"),
        ("opencode v2.2.5", "", "--standalone"),
        ("opencode v10.0.0", "run task", "run task --standalone"),
        ("opencode v2.1.2", "run --title a -- b", "run --title a --standalone -- b"),
        ("opencode v2.1.2", "--print-logs run task", "--print-logs run task --standalone"),
        ("opencode v2.1.2", "run task --title", "run task --standalone --title"),
        ("opencode v2.2.5", "--log-level info acp", "--log-level info acp"),
        ("opencode v2.2.5", "acp", "acp"),
        ("0.0.0-next-17", "run task", "run task --standalone"),
        ("needs node 1.2.3", "run task", "run task --standalone"),
    ],
)
@pytest.mark.usefixtures("rig")
def test_opencode_gets_a_private_server_unless_it_is_known_to_have_none(version, given, passed, install, capfd):
    install("opencode", version=version)
    assert run(["launch", "opencode", "--", *given.split()]) == 0
    assert json.loads(capfd.readouterr().out)["arguments"] == passed.split()


@pytest.mark.usefixtures("rig")
def test_the_printed_script_suits_the_opencode_that_it_finds(install, capfd):
    assert run(["launch", "opencode", "--print", "--", "run", "it's"]) == 0
    script = capfd.readouterr().out
    for version, more in (("1.19.5", []), ("opencode v2.2.5", ["--standalone"]), ("0.0.0-next-17", ["--standalone"])):
        install("opencode", version=version)
        assert json.loads(subprocess.check_output(["/bin/sh", "-ec", script]))["arguments"] == ["run", "it's", *more]


@pytest.mark.usefixtures("rig")
def test_the_users_settings_for_claude_stand_with_the_rooms(install, capfd, tmp_path):
    install("claude")
    own = json.dumps({"env": {"ANTHROPIC_BASE_URL": "mine", "A": "own-secret"}, "permissions": {"deny": ["Bash"]}})
    file = tmp_path / "mine.json"
    file.write_text(own)
    for given in (["--settings", str(file)], [f"--settings={own}"]):
        assert run(["launch", "claude", "--", *given, "-p"]) == 0
        got = json.loads(capfd.readouterr().out)
        (settings,) = map(json.loads, got["files"].values())
        assert got["arguments"] == ["--settings", *got["files"], "-p"]
        assert settings["permissions"]["deny"] == ["Bash", "WebSearch"]
        assert (settings["env"]["ANTHROPIC_BASE_URL"], settings["env"]["A"]) == (os.environ["MESHD_URL"], "own-secret")
    assert run(["launch", "claude", "--print", "--", "--settings", own]) == 0
    out, err = capfd.readouterr()
    assert "own-secret" not in out
    assert "replace your --settings" in err


def printing(*sources):
    """Return code that prints OpenCode's settings: these policies for providers, and last the room's."""
    documents = []
    for source in (*sources, {"*": "deny", "meshd": "allow"}):
        policies = [{"action": "provider.use", "resource": name, "effect": effect} for name, effect in source.items()]
        documents.append({"path": "mine.json", "info": {"policies": policies}})
    return f"print({json.dumps(documents)!r})"


@pytest.mark.parametrize(
    "listing",
    [
        printing({"own": "deny"}, ONLY_OWN),
        printing({"own": "allow", "*": "deny", "meshd": "allow"}),
        f"print('[plugin] news') or {printing()}",
    ],
    ids=["denied before", "denied later", "noise"],
)
@pytest.mark.usefixtures("rig")
def test_opencode_starts_if_no_policy_allows_another_provider(listing, install, capfd):
    install("opencode", version="2.2.5", listing=listing)
    assert run(["launch", "opencode"]) == 0
    assert json.loads(capfd.readouterr().out)["arguments"] == ["--standalone"]


@pytest.mark.parametrize(
    ("listing", "cause"),
    [
        (printing(ONLY_OWN), "send your code to own by mine.json,"),
        (printing({"*": "allow"}), "send your code to * by"),
        ("'it broke'", "failed: it broke"),
        (f"print('news\\n[]') or {printing(ONLY_OWN)} or print('more')", "send your code to own"),
        ("print('news')", "unknown form"),
    ],
    ids=["one", "all", "broken", "noise", "unknown"],
)
@pytest.mark.usefixtures("rig")
def test_opencode_does_not_start_if_it_might_use_another_provider(listing, cause, install, capfd):
    install("opencode", version="2.2.5", listing=listing)
    assert run(["launch", "opencode"]) == 1
    out, err = capfd.readouterr()
    assert cause in one_line(err)
    assert not out
    assert run(["launch", "opencode", "--print"]) == 0
    assert cause in capfd.readouterr().err


@pytest.mark.usefixtures("rig")
def test_opencodes_providers_are_those_of_the_project_that_it_opens(install, capfd, tmp_path):
    (tmp_path / "own").mkdir()
    install("opencode", version="2.2.5", listing=f"{printing(ONLY_OWN)} if os.getcwd().endswith('own') else 0")
    assert run(["launch", "opencode", "--", "--auto", str(tmp_path / "own")]) == 1
    assert "send your code to own by" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("words", "status"),
    [
        ("opencode run --server=http://a task", 2),
        ("opencode attach http://a", 2),
        ("opencode run attach it -- --server", 0),
        ("codex exec --oss task", 2),
        ("codex exec -c model_provider=own task", 2),
        ("codex --config=model_provider=own", 2),
        ("codex exec model_provider=own", 0),
    ],
)
@pytest.mark.usefixtures("rig", "install")
def test_arguments_that_lead_elsewhere_are_refused(words, status):
    agent, *given = words.split()
    assert run(["launch", agent, "--print", "--", *given]) == status


@pytest.mark.parametrize(
    "words",
    [
        "codex -c a=1 cloud exec x",
        "codex --new value --search cloud",
        "codex -p exec cloud",
        "claude --model m ultrareview",
        "claude --effort low --verbose remote-control",
        "claude rc",
        "claude --rc",
        "opencode --log-level INFO attach http://a",
    ],
)
def test_a_flag_hides_no_detour(words):
    agent, *given = words.split()
    with pytest.raises(UsageError, match="would not use this room"):
        refuse_detours(AGENTS[agent], given)


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("codex exec cloud", "exec"),
        ("codex --search exec cloud", "exec"),
        ("codex -p cloud exec queue", "exec"),
        ("opencode --print-logs run attach", "run"),
        ("opencode --prompt service", ""),
    ],
)
def test_a_task_or_a_value_is_no_detour(words, expected):
    agent, *given = words.split()
    refuse_detours(AGENTS[agent], given)
    assert subcommand(AGENTS[agent], given) == expected


def test_the_rooms_settings_are_where_they_outrank_the_users_files(rig, install, capfd):
    def launched(agent):
        install(agent)
        assert run(["launch", agent]) == 0
        got = json.loads(capfd.readouterr().out)
        return got["arguments"], [json.loads(text) for text in got["files"].values()]

    _, (claude,) = launched("claude")
    assert claude["env"]["ANTHROPIC_BASE_URL"] == os.environ["MESHD_URL"]
    assert "127.0.0.1" in claude["env"]["NO_PROXY"]
    assert claude["env"]["CLAUDE_CODE_TOTAL_TOKENS_REMINDER"] == "off"
    assert claude["permissions"] == {"deny": ["WebSearch"]}
    arguments, (_, (aider,)) = launched("aider")
    assert aider["extra_params"]["api_base"] == f"{os.environ['MESHD_URL']}/v1"
    assert f"NO_PROXY={claude['env']['NO_PROXY']}" in arguments


def test_launch_says_so_if_no_request_of_its_agent_has_arrived(rig, install, capfd):
    install("codex", ASKING)
    for asker, warns in (("codex", False), ("aider", True), ("codex", False)):
        assert run(["launch", "codex", "--", asker]) == 0
        assert ("no request of codex has arrived" in capfd.readouterr().err) == warns


def test_a_neighbours_model_is_not_loaded_here_and_its_lacks_are_known(rig, install, capfd):
    async def neighbour(_request, _writer, **_):
        return json_response({"tokens": [1], "generic_tools": True})

    install("codex")
    other = member(NodeId("3" * 32), "n3", (0, 30), digest="d2", model="large", kv_tokens=50_000)
    rig.directory = TWO.replace([*TWO.members.values(), other])
    rig.pass_on = neighbour
    with served(rig) as url:  # it has no route for an order to load
        assert run(["launch", "codex", "--model", "large", "--url", url]) == 0
    out, err = capfd.readouterr()
    assert "model='large'" in out
    assert "large has no native tool calling" in err


def test_print_needs_no_agent_and_gives_a_script_without_the_key(rig, install, capfd, tmp_path):
    assert run(["launch", "aider", "--print", "--", "it's"]) == 0
    script = capfd.readouterr().out
    assert KEY not in script
    assert not list(tmp_path.iterdir())
    install("aider")
    got = json.loads(subprocess.check_output(["/bin/sh", "-ec", f"PATH=$PATH:/bin\n{script}"], cwd=tmp_path))
    assert got["variables"]["AIDER_OPENAI_API_KEY"] == KEY
    assert got["arguments"][-1] == "it's"
    assert "40123" in str(got["files"])


@pytest.mark.parametrize(
    ("words", "status", "cure"),
    [
        (["cursor"], 2, "claude, codex, opencode, aider"),
        (["codex"], 1, "`npm install -g @openai/codex`"),
        (["claude", "--", "--cloud=task"], 2, "with `--cloud`, claude would not use this room"),
        (["claude", "--", "--settings"], 2, "--settings needs a file or JSON"),
        (["claude", "--", "--settings", "absent.json"], 2, "absent.json cannot be read"),
        (["claude", "--", "--settings", "{"], 2, "--settings is not a JSON object"),
        (["claude", "--resume"], 2, "go after --"),
        (["claude", "--model", "large"], 1, "only tiny: `meshd run large`"),
        (["claude", "--state-dir", "nowhere"], 1, "no node runs"),
    ],
)
@pytest.mark.usefixtures("rig")
def test_a_mistake_gets_one_line_with_the_cure(words, status, cure, install, capfd):
    install("claude")
    assert run(["launch", *words]) == status
    out, err = capfd.readouterr()
    assert cure in one_line(err)
    assert not out


def test_the_agent_gets_the_first_address_that_answers(rig, capfd):
    dead = f"http://127.0.0.1:{free_ports('127.0.0.1', 1)[0]}"
    url = os.environ["MESHD_URL"]
    assert run(["launch", "claude", "--print", "--url", f"{dead},{url}/v1,{dead}"]) == 0
    assert f"ANTHROPIC_BASE_URL={url}\n" in capfd.readouterr().out


def test_of_several_models_the_first_that_suits_is_taken(rig, capfd):
    other = member(NodeId("3" * 32), "n3", (0, 30), digest="d2", model="large", kv_tokens=50_000)
    rig.directory = TWO.replace([*TWO.members.values(), other])
    rig.chain.context = 8192
    for words, model in ((["claude"], "large"), (["aider"], "tiny"), (["claude", "--model", "tiny"], "tiny")):
        assert run(["launch", "--print", *words]) == 0
        assert model in capfd.readouterr().out


@pytest.mark.slow
def test_what_the_model_lacks_is_said_first_and_a_person_may_decline(rig, install, capfd, monkeypatch):
    install("codex")
    rig.text = ByteText()
    rig.chain.context = 8192
    assert run(["launch", "codex"]) == 0
    tools, context, *_ = capfd.readouterr().err.splitlines()
    assert "no native tool calling" in tools
    assert "it has 8192 tokens" in context
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    monkeypatch.setattr(command, "can_ask", lambda: True)
    monkeypatch.setattr("typer.confirm", lambda *_, **__: False)
    assert run(["launch", "codex"]) == 1
    assert not capfd.readouterr().out


@pytest.mark.parametrize(
    ("agent", "weights_mb", "instead_of", "advice"),
    [
        ("claude", 24_000, "tiny", "`meshd run qwen3.8:27b`"),
        ("claude", 24_000, "unsloth/Qwen3.8-27B-GGUF:Q8_0", "`meshd run qwen3.6:35b-a3b`"),
        ("codex", 6000, "", "`meshd run qwen3.5:9b`"),
        ("aider", 400, "", "`meshd run smollm2-360m`"),
        ("claude", 400, "", "`meshd invite`"),
    ],
)
def test_the_advice_is_the_best_other_model_that_suits_and_fits(agent, weights_mb, instead_of, advice):
    assert best_instead(resources({"llama"}, weights_mb), AGENTS[agent], instead_of).startswith(advice)


def test_the_advice_follows_the_rooms_memory(rig, capfd):
    large = member(NodeId("3" * 32), "n3", (0, 30))
    memory = replace(large.advert.capability, capacity_mb=30_000)
    rig.directory = TWO.replace(
        [*TWO.members.values(), replace(large, advert=replace(large.advert, capability=memory))]
    )
    rig.text = ByteText()
    assert run(["launch", "codex", "--print"]) == 0
    assert "`meshd run qwen3.8:27b` adds the best" in capfd.readouterr().err


def test_q8_is_the_cure_only_where_it_is_enough():
    model = AgentModel("m", 9000, 17_000, has_tools=True, sees=False)
    assert "--kv-type q8" in shortcomings(AGENTS["opencode"], model)[0]
    assert "meshd invite" in shortcomings(AGENTS["claude"], model)[0]
    assert not shortcomings(AGENTS["aider"], replace(model, has_tools=False))


@pytest.mark.slow
def test_the_disk_is_mentioned_once_and_only_if_it_is_used(rig, install, capfd, monkeypatch):
    install("codex")
    for size, said in ((0, False), ("auto", True), ("auto", False)):
        monkeypatch.setattr(command, "status_of", lambda _, size=size: structs.replace(IDLE, cache_disk_mb=size))
        assert run(["launch", "codex"]) == 0
        assert ("but not your messages or the responses" in capfd.readouterr().err) == said


@pytest.mark.slow
def test_ctrl_c_is_the_agents_and_so_is_the_exit_status(rig, install):
    install("aider", "sys.exit(7)")
    assert run(["launch", "aider"]) == 7
    install(
        "aider",
        "signal.alarm(120)\nsignal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])\n"
        "while True: print('here', flush=True); signal.sigwait([signal.SIGINT])",
    )
    words = [sys.executable, "-m", "meshd", "launch", "aider"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, start_new_session=True) as launched:
        assert launched.stdout.readline() == b"here\n"
        os.killpg(launched.pid, signal.SIGINT)
        assert launched.stdout.readline() == b"here\n"
        launched.terminate()
        assert launched.wait() == 128 + signal.SIGTERM


@pytest.mark.parametrize("in_title", [False, True])
def test_progress_and_reuse_are_shown_and_no_line_enters_an_agents_screen(in_title, monkeypatch, capsys):
    old = ReadPrompt(request="a", model="tiny", prompt_tokens=777, cached_tokens=0, seconds=1.0)
    new = structs.replace(old, request="b", prompt_tokens=900, cached_tokens=128, cache_miss=CacheMiss(128, "changed"))
    foreign = structs.replace(old, request="c", model="other")
    row = ReadingRow(request="b", model="tiny", tokens=900, read=450, cached=128, eta_s=180.0)
    before = structs.replace(IDLE, last_read=[old])
    after = structs.replace(IDLE, last_read=[old, new, foreign])
    statuses = [structs.replace(before, reading=[row]), None, after, after]
    titles = []

    def status_of(_):
        if status := statuses.pop(0) if statuses else after:
            return status
        raise NoEntry("the node restarts")

    monkeypatch.setattr(progress, "status_of", status_of)
    monkeypatch.setattr(progress, "_POLL_S", 0.001)
    monkeypatch.setattr(notes, "set_window_title", titles.append)
    with progress.showing_progress(None, "claude", "tiny", before, in_title=in_title):
        until(lambda: not statuses, "the last status")
        meanwhile = capsys.readouterr().err
    printed = meanwhile + capsys.readouterr().err
    assert ("900" in meanwhile) != in_title
    assert "450 of 900 tokens (50%), 128 reused, about 3 min left" in (titles[0] if in_title else meanwhile)
    assert printed.count("at token 128") == 1
    assert "777" not in printed
