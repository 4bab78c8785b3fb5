"""``make test-ollama``: the real ``ollama`` as a client of a node, and its server beside the node with the same tiny GGUFs.

Both run in a network namespace that has only loopback. The hub is a mock.
"""

import json
import os
import pty
import re
import select
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

import httpx
import pytest

from meshd.cli.local_room import LocalRoom
from tests.api.dialects.entry import saying
from tests.api.rig import served
from tests.chain.embeddings.tiny import bert_gguf
from tests.devices.machines.workstation import only_loopback
from tests.devices.supplies import ollama
from tests.devices.supplies.agents import path_with_agents
from tests.devices.supplies.cache import run
from tests.models.download.hub_server import Hub
from tests.models.tiny_gguf import tiny_gguf
from tests.room.models.steps import on
from tests.rooms import PATIENCE_S, until

CONTEXT = 1024
CHATML = (
    "{% for message in messages %}{{'<|im_start|>' + message['role'] + '\n' + message['content'] + '<|im_end|>' + '\n'}}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|im_start|>assistant\n' }}{% endif %}"
)
TEMPLATES = {"chat": CHATML, "base": ""}
MODELS = (*TEMPLATES, "bert")
GREEDY = {"temperature": 0, "num_predict": 4, "repeat_penalty": 1, "num_thread": 1}
QUESTION = [{"role": "user", "content": "Why?"}]
PIRATE = 'FROM chat\nSYSTEM """Say "Arr".\nBe brief."""\nPARAMETER num_predict 3\nPARAMETER temperature 0\n'


@dataclass
class Server:
    """Ollama's server or a node, and the real command as its client."""

    url: str
    home: Path

    @property
    def variables(self):
        return {"HOME": str(self.home), "OLLAMA_HOST": self.url, "OLLAMA_NO_CLOUD": "1"}

    def ollama(self, *words):
        return run(ollama.program(), *words, env=self.variables, cwd=self.home, timeout=PATIENCE_S)

    def create(self, name, modelfile):
        (self.home / "Modelfile").write_text(modelfile)
        return self.ollama("create", name)

    def names(self, command="list"):
        return [line.split()[0] for line in self.ollama(command).splitlines()[1:]]

    def get(self, path):
        return httpx.get(self.url + path, trust_env=False, timeout=PATIENCE_S)

    def post(self, path, **body):
        return httpx.post(self.url + path, json=body, trust_env=False, timeout=PATIENCE_S)

    def is_up(self):
        try:
            return self.get("/").is_success
        except httpx.ConnectError:
            return False


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with the GGUFs. While it is in use, this thread has no route out."""
    ollama.program()
    path_with_agents()
    folder = tmp_path_factory.mktemp("home")
    for name, template in TEMPLATES.items():
        tiny_gguf(folder / f"{name}.gguf", layers=2, template=template)
    bert_gguf(folder / "bert.gguf", pooling=1)
    with only_loopback():
        yield folder


@pytest.fixture(scope="module")
def real(home):
    server = Server("http://127.0.0.1:11434", home)
    variables = server.variables | {"OLLAMA_CONTEXT_LENGTH": str(CONTEXT)}
    with (
        (home / "ollama.log").open("w") as log,
        subprocess.Popen([ollama.program(), "serve"], env=variables, stdout=log, stderr=log) as process,
    ):
        try:
            until(server.is_up, "Ollama listens")
            for name in MODELS:
                server.create(name, f"FROM ./{name}.gguf")
            yield server
        finally:
            process.terminate()


@contextmanager
def node_with(home, names, *flags):
    with LocalRoom("", common=["--threads", "1", "--capacity-mb", "400", *flags]) as room:
        node = room.add("n1")
        server = Server(node.url, home)
        until(server.is_up, "the node listens")
        for name in names:
            on(node, "pull", str(home / f"{name}.gguf"))
        yield server


@pytest.fixture(scope="module")
def mesh(home):
    (home / "hub").mkdir()
    tiny_gguf(home / "hub/name-Q8_0.gguf", layers=2, seed=2, template=CHATML)
    with Hub(home / "hub").running() as hub, pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_ENDPOINT", hub.endpoint)
        with node_with(home, MODELS, "--context", str(CONTEXT)) as server:
            yield server


# --- beside the server ------------------------------------------------------------------------------------------------


def shape(value):
    """Return the fields and types of a document."""
    if isinstance(value, dict):
        return {name: shape(each) for name, each in value.items()}
    if isinstance(value, list):
        return [shape(each) for each in value[:1]]
    return "number" if type(value) in (int, float) else type(value).__name__


def comparable(response):
    """Return what an app reads of an answer. The text of random weights is left out: it depends on the rounding."""
    lines = [json.loads(line) for line in response.text.splitlines()]
    last = lines[-1]
    logprobs = [each for line in lines for each in line.pop("logprobs", ())]
    values = {name: last.get(name) for name in ("model", "done", "done_reason", "prompt_eval_count", "eval_count")}
    return (
        response.status_code,
        response.headers["content-type"].partition(";")[0],
        shape(last),
        shape(logprobs),
        values,
    )


REQUESTS = {
    "a chat": ("chat", {"messages": [{"role": "system", "content": "Be brief."}, *QUESTION]}),
    "a chat with logprobs": ("chat", {"messages": QUESTION, "logprobs": True, "top_logprobs": 2}),
    "alternatives alone": ("chat", {"messages": QUESTION, "top_logprobs": 2}),
    "too many alternatives": ("chat", {"messages": QUESTION, "logprobs": True, "top_logprobs": 21}),
    "empty fields": ("chat", {"messages": QUESTION, "tools": [], "format": "", "think": False, "keep_alive": "5m"}),
    "a wrong keep-alive": ("chat", {"messages": QUESTION, "keep_alive": "soon"}),
    "a load by chat": ("chat", {"messages": []}),
    "an unknown model": ("chat", {"model": "nobody", "messages": QUESTION}),
    "a load": ("generate", {}),
    "a prompt": ("generate", {"model": "chat:latest", "prompt": "Why?", "system": "Be brief."}),
    "an empty suffix": ("generate", {"prompt": "Why?", "suffix": ""}),
    "raw with logprobs": ("generate", {"prompt": "<|im_start|>a", "raw": True, "logprobs": True, "top_logprobs": 2}),
    "raw with a context": ("generate", {"prompt": "a", "raw": True, "context": [5]}),
    "a base model": ("generate", {"model": "base", "prompt": "<|im_start|>def f():<|im_end|>\n"}),
    "a base model's system and suffix": ("generate", {"model": "base", "prompt": "a", "system": "S", "suffix": ""}),
    "a model's name in capitals": ("generate", {"model": "CHAT:Latest", "prompt": "Why?"}),
    "capitalised fields": ("generate", {"Model": "base", "Prompt": "Why?", "LOGPROBS": True, "Top_Logprobs": 1}),
    "capitalised messages": ("chat", {"Messages": [{"Role": "User", "Content": "Why?", "Images": None}]}),
    "two spellings": ("generate", {"prompt": "a", "Prompt": "Why not?", "PROMPT": None}),
    "nulls": ("chat", {"messages": QUESTION, **dict.fromkeys(("tools", "format", "think", "keep_alive", "truncate"))}),
    "an unknown field": ("generate", {"promt": "Why?"}),
    "an unknown effort": ("chat", {"messages": QUESTION, "think": "false"}),
    "a prompt that is no text": ("generate", {"prompt": 5}),
    **{
        f"keep-alive {value!r}": ("generate", {"keep_alive": value})
        for value in (-1, "-1m", 600.5, 1e17, 2**63 - 1, "+5m", ".5h", "1h2m3s4ms5us6ns", "600000000000ns", True, [])
    },
    **{
        f"{name} {value!r}": ("chat", {"messages": QUESTION, "options": GREEDY | {name: value}})
        for name, values in {
            "num_predict": (3.0, 3.7),
            "Num_Predict": (2,),
            "temperature": (-1,),
            "top_k": (0, -1, 2.5, None),
            "top_p": (0, 2),
            "min_p": (-1,),
            "seed": (0, -1, -5, 2**40, 1.5),
            "repeat_last_n": (0, -1, -2),
            "num_keep": (-1,),
            "typical_p": (0.5,),
            "mirostat": (2,),
            "stop": ([], None),
        }.items()
        for value in values
    },
}


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
@pytest.mark.parametrize("case", REQUESTS)
def test_a_request_gets_the_same_status_fields_and_counts(real, mesh, case, stream):
    route, fields = REQUESTS[case]
    body = {"model": "chat", "options": GREEDY, "stream": stream, **fields}
    assert comparable(mesh.post(f"/api/{route}", **body)) == comparable(real.post(f"/api/{route}", **body))


@pytest.mark.parametrize(
    "template",
    [
        "{{ .Prompt }}",
        "<|im_start|> {{- .System -}} y {{ .Prompt }}{{ .Response }}end",
        "{{ if .System }}{{ .System }}{{ else }}none{{ end }}{{ .Prompt }}{{ if .Response }}r{{ end }}z",
    ],
)
def test_a_template_makes_as_many_tokens(real, mesh, template):
    body = {"model": "chat", "prompt": "Why?", "system": "S", "template": template, "options": GREEDY, "stream": False}
    ours, theirs = (each.post("/api/generate", **body).json()["prompt_eval_count"] for each in (mesh, real))
    assert ours == theirs


def test_a_long_chat_gets_its_whole_answer(real, mesh):
    messages = [{"role": ("user", "assistant")[at % 2], "content": f"turn {at}"} for at in range(81)]
    body = {"model": "chat", "messages": messages, "options": GREEDY | {"num_predict": 400}, "stream": False}
    assert mesh.post("/api/chat", **body).json()["eval_count"] == 400


@pytest.mark.parametrize("stream", [False, True], ids=["whole", "stream"])
def test_the_durations_keep_the_load_apart(real, mesh, stream):
    for server in (real, mesh):
        server.ollama("stop", "chat")
        until(lambda server=server: "chat:latest" not in server.names("ps"), "it is unloaded")
        response = server.post("/api/chat", model="chat", messages=QUESTION, options=GREEDY, stream=stream)
        last = json.loads(response.text.splitlines()[-1])
        load, prefill, decode, total = (last[f"{name}_duration"] for name in ("load", "prompt_eval", "eval", "total"))
        print(server.url, [round(each / 1e6, 1) for each in (load, prefill, decode, total)], "ms")
        assert all(type(each) is int and each > 0 for each in (load, prefill, decode))
        assert load + prefill + decode <= total <= response.elapsed.total_seconds() * 1e9
        assert load > decode


@pytest.mark.parametrize("raw", [False, True], ids=["templated", "raw"])
@pytest.mark.parametrize("limit", [None, -1, -2, 0])
def test_an_unlimited_num_predict_overrides_the_modelfile(real, mesh, limit, raw):
    body = {"model": "brief", "prompt": "Why?", "raw": raw, "options": GREEDY | {"num_predict": limit}}
    for server in (real, mesh):
        server.create("brief", PIRATE)
        with httpx.stream(
            "POST", f"{server.url}/api/generate", json=body, trust_env=False, timeout=PATIENCE_S
        ) as lines:
            *_, last = islice(map(json.loads, lines.iter_lines()), 8)
        assert (last.get("eval_count") == 3) == (limit is None)


@pytest.mark.parametrize(
    ("route", "fields"),
    [
        ("embed", {"Input": ["a b", "c"]}),
        ("embed", {"input": "a", "Dimensions": 4}),
        ("embed", {"input": "a", "dimensions": -1}),
        ("embed", {"input": "a", "dimensions": 99_999}),
        ("embed", {"input": "a", "keep_alive": "soon"}),
        ("embed", {"input": 5}),
        ("embeddings", {"Prompt": "a"}),
        ("embeddings", {}),
    ],
)
def test_embeddings_have_the_same_fields_and_sizes(real, mesh, route, fields):
    def described(server):
        response = server.post(f"/api/{route}", Model="bert", **fields)
        return comparable(response), [len(vector) for vector in response.json().get("embeddings", ())]

    assert described(mesh) == described(real)


def test_the_lists_have_the_same_fields_and_names(real, mesh):
    def described(server):
        server.post("/api/generate", model="chat").raise_for_status()
        lists = [server.get(path).json()["models"] for path in ("/api/tags", "/api/ps")]
        rows = [next(row for row in rows if row["model"] == "chat:latest") for rows in lists]
        rows[1].pop("modified_at", None)  # only meshd has it there
        details = server.post("/api/show", model="chat").json()["details"]
        return [*map(shape, rows), shape(details), server.get("/").text]

    assert described(mesh) == described(real)


def test_a_modelfile_gives_the_same_model_and_is_shown_so_that_it_does_again(real, mesh):
    def answer(server, name):
        return comparable(server.post("/api/chat", model=name, messages=QUESTION, stream=False))

    for server in (mesh, real):
        server.create("pirate", PIRATE)
    assert answer(mesh, "pirate") == answer(real, "pirate")
    assert mesh.ollama("show", "pirate", "--system") == real.ollama("show", "pirate", "--system")
    shown = re.sub(r"(?m)^FROM .*", "FROM chat", mesh.ollama("show", "pirate", "--modelfile"))
    for server in (mesh, real):
        server.create("twin", shown)
        assert answer(server, "twin")[-1] == answer(server, "pirate")[-1] | {"model": "twin"}


@pytest.mark.parametrize("side", ["real", "mesh"])
def test_lines_that_are_deleted_from_a_shown_modelfile_stop_applying(request, side):
    server = request.getfixturevalue(side)
    server.create("Mario", "FROM chat\nSYSTEM Hi\nMESSAGE user Ho\nPARAMETER top_k 2\nPARAMETER seed 1")
    modelfile = server.ollama("show", "mario", "--modelfile")
    server.create("mario", re.sub(r"(?m)^(SYSTEM|MESSAGE|PARAMETER top_k) .*", "", modelfile))
    shown = server.post("/api/show", model="mario").json()
    assert (shown.get("system"), shown.get("messages")) == (None, None)
    assert {"seed", "top_k"} & set(shown["parameters"].split()) == {"seed"}
    server.ollama("cp", "chat", "MARIO")
    assert [name for name in server.names() if "mario" in name.lower()] == ["Mario:latest"]
    server.ollama("rm", "mario")
    assert "Mario:latest" not in server.names()


@pytest.mark.parametrize("side", ["real", "mesh"])
def test_a_model_is_stopped_by_its_alias(request, side):
    server = request.getfixturevalue(side)
    server.ollama("cp", "base", "alias")
    server.post("/api/generate", model="base").raise_for_status()
    assert "base:latest" in server.names("ps")
    server.ollama("stop", "alias")
    until(lambda: "base:latest" not in server.names("ps"), "it is unloaded")


# --- as a client ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("flags", "words"),
    [
        ((), f"context length {CONTEXT}"),
        (("--verbose",), "mesh.block_count 2"),
        (("--modelfile",), "# FROM shown:latest FROM"),
        (("--parameters",), "num_predict 3"),
        (("--system",), "Be brief."),
        (("--template",), ".Prompt"),
        (("--license",), ""),
    ],
)
def test_show(mesh, flags, words):
    mesh.create("shown", PIRATE)
    assert words in " ".join(mesh.ollama("show", "shown", *flags).split())


def test_a_model_is_pulled_run_copied_and_removed(mesh):
    pulled = "hf.co/org/name:latest"
    assert "success" in mesh.ollama("pull", "hf.co/org/name")
    assert "eval count" in mesh.ollama("run", pulled, "--verbose", "Why?")
    assert pulled in mesh.names("ps")
    mesh.ollama("cp", pulled, "me/copy")
    assert {pulled, "me/copy:latest"} <= set(mesh.names())
    assert mesh.ollama("rm", pulled, "me/copy:latest").count("deleted") == 2
    assert not [name for name in mesh.names() if "/" in name]
    with pytest.raises(AssertionError, match="couldn't find model"):
        mesh.ollama("stop", pulled)


@pytest.mark.parametrize("source", ["./chat.gguf", "./large.gguf", "./absent.gguf", "nobody"])
def test_a_modelfile_of_a_file_or_an_unknown_model_names_the_cure(mesh, source):
    with (mesh.home / "large.gguf").open("wb") as large:
        large.write((mesh.home / "chat.gguf").read_bytes())
        large.truncate(1 << 30)
    with pytest.raises(AssertionError, match="meshd pull FILE"):
        mesh.create("new", f"FROM {source}")


def converse(server, model, *lines):
    """Type each line at the prompt of ``ollama run``, on a terminal."""
    screen, terminal = pty.openpty()
    command = [ollama.program(), "run", model]
    with subprocess.Popen(command, env=server.variables, stdin=terminal, stdout=terminal, stderr=terminal) as process:
        os.close(terminal)
        try:
            for line in (*lines, ""):
                shown = b""
                while b"Send a message" not in shown:
                    assert select.select([screen], [], [], PATIENCE_S)[0], shown
                    shown += os.read(screen, 4096)
                os.write(screen, f"{line}\r".encode())
        finally:
            process.kill()
            os.close(screen)


def test_a_session_is_saved(mesh):
    converse(mesh, "chat", "/set parameter num_predict 2", "/set system Arr.", "Why?", "/save session")
    shown = mesh.post("/api/show", model="session").json()
    assert (shown["system"], shown["parameters"].split()) == ("Arr.", ["num_predict", "2"])
    assert QUESTION[0] in shown["messages"]
    assert mesh.post("/api/chat", model="session", messages=QUESTION, stream=False).json()["eval_count"] == 2


def test_the_only_model_of_a_node_is_stopped_and_comes_back(home):
    with node_with(home, ["chat"], "--offline") as server:
        for _ in range(2):
            server.post("/api/generate", model="chat", prompt="Why?", options=GREEDY).raise_for_status()
            assert server.names("ps") == ["chat:latest"]
            server.ollama("stop", "chat")
            until(lambda: not server.names("ps"), "it is unloaded")


def codex(url, home, model):
    variables = {"HOME": str(home), "PATH": path_with_agents(), "CODEX_OSS_BASE_URL": f"{url}/v1"}
    flags = ("--oss", "--local-provider", "ollama", "--skip-git-repo-check", "-m", model)
    return run("codex", "exec", *flags, "Hello.", env=variables, cwd=home, timeout=300)


def test_codex_gets_an_answer(home):
    rig = saying("Ahoy there.")
    with served(replace(rig, spec=replace(rig.spec, context=200_000))) as url:  # a token is a byte
        assert "Ahoy there." in codex(url, home, "tiny:latest")


def test_codex_pulls_a_name_without_its_tag_and_goes_on_to_ask(mesh):
    with pytest.raises(AssertionError, match="context"):  # its instructions are too long for this model
        codex(mesh.url, mesh.home, "chat")
