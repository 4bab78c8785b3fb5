"""Ollama's client against /api/*."""

from contextlib import contextmanager

import ollama
import pytest

from meshd.errors import NotReady
from tests.api.dialects.entry import CITIES, FUNCTION, HI, SCHEMA, TURN, Entry, call, saying
from tests.api.rig import PLAIN_HTTP, client, served


@contextmanager
def connected(rig):
    with served(rig) as url, ollama.Client(url, **PLAIN_HTTP) as api:
        yield api


@pytest.fixture(params=[False, True], ids=["whole", "stream"])
def lines(request):
    def run(method, **fields):
        answer = method("tiny:latest", stream=request.param, **fields)
        return list(answer) if request.param else [answer]

    return run


def test_chat_with_options(lines):
    rig, options = saying("Grüß dich"), {"num_predict": 6, "temperature": 0.5, "repeat_penalty": 1.2, "num_ctx": 9}
    with connected(rig) as api:
        got = lines(api.chat, messages=HI, options=options, keep_alive=0, logprobs=True)
    assert "".join(line.message.content for line in got) == "Grüß"
    assert sum(len(line.logprobs or ()) for line in got) == 6
    assert [(line.done_reason, line.eval_count) for line in got if line.done] == [("length", 6)]
    sampling = rig.chain.requests[0].sampling
    assert (sampling.temperature, sampling.repetition_penalty) == (0.5, 1.2)


@pytest.mark.parametrize(
    ("fields", "prompt"),
    [
        ({"prompt": "hi", "system": "Infinity"}, b"system: Infinity\nuser: hi\nassistant: "),
        ({"prompt": "hi", "raw": True}, b"hi"),
        ({"prompt": "<s>hi", "raw": True}, b"<s>hi"),
    ],
)
def test_generate(lines, fields, prompt):
    rig = saying("more than a completion's 16 tokens")
    with connected(rig) as api:
        assert "".join(line.response for line in lines(api.generate, **fields)) == "more than a completion's 16 tokens"
    assert bytes(rig.chain.requests[0].prompt) == prompt


def test_calls_arrive_whole_and_results_find_their_call(lines):
    entry = Entry(TURN | {"tool_calls": [call("a", CITIES[0]), call("b", CITIES[1], "time")]})
    with connected(entry.rig()) as api:
        got = [line.message for line in lines(api.chat, messages=HI, tools=[FUNCTION], think=True, format=SCHEMA)]
        assert (entry.body["tools"], entry.body["response_format"]["json_schema"]["schema"]) == ([FUNCTION], SCHEMA)
        assert "".join(message.thinking or "" for message in got) == "Hm."
        calls = [each for message in got for each in message.tool_calls or ()]
        assert [each.function.arguments for each in calls] == CITIES
        results = [{"role": "tool", "tool_name": "time", "content": "noon"}, {"role": "tool", "content": "rain"}]
        lines(api.chat, messages=[*HI, {"role": "assistant", "tool_calls": calls}, *results])
    _, turn, noon, rain = entry.body["messages"]
    assert [each["id"] for each in turn["tool_calls"]] == [rain["tool_call_id"], noon["tool_call_id"]]


def test_models_are_listed_and_never_unloaded(lines):
    rig = saying("")
    with connected(rig) as api:
        assert lines(api.generate, keep_alive=0)[0].done
        assert lines(api.chat, keep_alive=0)[0].done
        assert [(model.model, model.size) for model in api.list().models] == [("tiny:latest", 3010)]
        info = api.show("tiny:latest").modelinfo
        assert info[f"{info['general.architecture']}.context_length"] == api.ps().models[0].context_length == 4000
        for method in (api.show, api.generate):
            with pytest.raises(ollama.ResponseError, match=r"^the model 'other'.*not found.*404"):
                method("other")
    assert (rig.chain.requests, rig.calls) == ([], [])


def test_a_failure_in_mid_answer(lines):
    with (
        connected(saying("Hello", error=NotReady("gone"), error_at=2)) as api,
        pytest.raises(ollama.ResponseError, match=r"^gone"),
    ):
        lines(api.chat, messages=HI)


def test_a_function_with_a_union_can_be_enforced(lines):
    def find(key: int | str):
        """Look."""

    with connected(saying("{}")) as api:
        assert lines(api.chat, messages=HI, tools=[find], format="json")[-1].done


def test_a_program_is_told_that_the_api_runs():
    with client(saying("")) as http:
        page = http.get("/")
    assert (page.text, page.headers["vary"]) == ("Ollama is running", "Accept")


def test_a_file_for_a_modelfile_is_refused_with_the_command_that_takes_it(tmp_path):
    (tmp_path / "model.gguf").write_bytes(b"GGUF")
    with connected(saying("")) as api, pytest.raises(ollama.ResponseError, match="meshd pull FILE"):
        api.create_blob(tmp_path / "model.gguf")


def test_embed_says_that_a_chat_model_has_no_embeddings():
    with connected(saying("")) as api, pytest.raises(ollama.ResponseError, match="does not support embeddings"):
        api.embed("tiny")


@pytest.mark.parametrize(
    ("path", "body", "of_model", "expected"),
    [
        ("/api/chat", {"messages": HI}, {}, (0.8, 40, 0.9)),
        ("/api/generate", {"prompt": "hi"}, {}, (0.8, 40, 0.9)),
        ("/api/generate", {"prompt": "hi", "raw": True}, {}, (0.8, 40, 0.9)),
        ("/api/generate", {"prompt": "hi", "raw": True, "options": {"num_predict": 2}}, {}, (0.8, 40, 0.9)),
        ("/api/chat", {"messages": HI, "options": {"top_k": 0}}, {"top_k": 20, "temperature": 0.6}, (0.6, 0, 0.9)),
        ("/api/chat", {"messages": HI, "options": {"temperature": 0}}, {}, (0.0, 0, 1.0)),
        ("/v1/chat/completions", {"messages": HI}, {}, (1.0, 0, 1.0)),
        ("/v1/responses", {"input": "hi"}, {}, (1.0, 0, 1.0)),
    ],
)
def test_ollamas_sampling_defaults_come_last_and_only_on_its_routes(path, body, of_model, expected):
    rig = saying("ok")
    rig.text.sampling = of_model
    with client(rig) as http:
        assert "x-mesh-ignored" not in http.post(path, json=body).headers
    sampling = rig.chain.requests[0].sampling
    assert (sampling.temperature, sampling.top_k, sampling.top_p) == expected
