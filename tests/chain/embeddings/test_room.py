"""Embedders beside a chat model in a room of real daemons, through the clients that apps use."""

import json
import math
from concurrent.futures import ThreadPoolExecutor

import httpx
import numpy as np
import ollama
import openai
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom  # after the check for the extra
from meshd.client import AsyncClient
from meshd.inference.worker.record_qspec import record
from tests.chain.embeddings import tiny
from tests.chain.embeddings.computing import computed, pulled
from tests.released.checkout import RELEASED, SECOND_RELEASE, code_from, export
from tests.rooms import MODEL, PATIENCE_S, PROMPT, expected, meshd, noise, streamed, tried, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

LENGTH = 24
SHORT, LONG = tiny.TEXTS[:-1], tiny.TEXTS[-1]


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("embedders")
    plain = tiny.pipeline(tiny.bert_folder(folder / "vectors"), tiny.MEAN, length=LENGTH)
    ranks = tiny.bert_folder(folder / "ranks", 1)
    tiny.write(ranks / "config_sentence_transformers.json", {"activation_fn": "torch.nn.Identity"})  # as MS MARCO's
    return {each.name: pulled(each, folder, record=record) for each in (plain, ranks)}


@pytest.fixture(scope="module")
def room(models):
    """n1 serves all three models, n2 fetches the embedding model from it, and e0 only chats."""
    with LocalRoom("", store=models["vectors"].path.parent, common=["--threads", "1", "--capacity-mb", "1000"]) as room:
        room.add("n1", "--model", "vectors", "--model", "ranks", "--model", "hash:4")
        room.store = None
        room.add("n2", "--model", "vectors", "--offline")
        room.add("e0", "--model", "hash:4")
        for name in room.nodes:
            with room.client(name) as client:
                for model, count in (("vectors", 2), ("ranks", 1), ("hash:4", 1)):
                    path = f"/mesh/hive?model={model}"
                    until(lambda: tried(lambda: client.get(path)["min_replicas"] >= count), f"{name} sees {model}")  # noqa: B023
        yield room


@pytest.fixture(params=["n1", "e0"], ids=["own", "passed_on"])
def url(room, request):
    return room.nodes[request.param].url


def post(url, path, **body):
    return httpx.post(url + path, json=body, timeout=PATIENCE_S, trust_env=False)


def near(ours, theirs):
    """Rounding depends on the texts that share a pass."""
    return np.shape(ours) == np.shape(theirs) and np.allclose(ours, theirs, atol=0.005)


def unit(vectors):
    return vectors / np.linalg.norm(vectors, axis=-1, keepdims=True)


def test_openais_client_gets_the_models_own_vectors(url, models):
    right, ids = computed(models["vectors"], SHORT), [each.ids for each in tiny.tokenizer().encode_batch(SHORT)]
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as api:

        def vectors(given, **more):
            answer = api.embeddings.create(model="vectors", input=given, **more)
            assert [entry.index for entry in answer.data] == list(range(len(answer.data)))
            return np.array([entry.embedding for entry in answer.data], np.float32)

        assert near(vectors(SHORT), right)  # in base64
        assert near(vectors(SHORT * 100, encoding_format="float"), np.tile(right, (100, 1)))  # in parts
        assert (vectors(ids) == vectors(SHORT, encoding_format="float")).all()
        assert (vectors(ids[0][1:-1]) == vectors(SHORT[0])).all()
        assert (vectors(SHORT, dimensions=8) == vectors(SHORT)[:, :8]).all()
        assert api.embeddings.create(model="vectors", input=SHORT).usage.prompt_tokens == sum(map(len, ids))
        with pytest.raises(openai.BadRequestError, match=r"input\[1\] has more than 24") as refusal:
            vectors(["a", LONG])
        assert refusal.value.code == "context_length_exceeded"


def test_ids_of_another_tokenizer_are_refused_although_they_lie_within_the_vocabulary(url):
    tokenizer = tiny.tokenizer()
    own = [each.ids[1:-1] for each in tokenizer.encode_batch(SHORT[:-1])]
    foreign = [[tokenizer.token_to_id(piece) for piece in ("t", "##h", "##e") * 3]]
    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as api:
        assert len(api.embeddings.create(model="vectors", input=own).data) == len(own)
        with pytest.raises(openai.BadRequestError, match="check_embedding_ctx_length"):
            api.embeddings.create(model="vectors", input=foreign)


def test_ollamas_client_gets_unit_vectors_of_texts_that_are_cut(url, models):
    right = computed(models["vectors"], tiny.TEXTS)
    with ollama.Client(url, trust_env=False) as api:
        assert near(api.embed("vectors:latest", tiny.TEXTS).embeddings, unit(right))
        assert near(api.embed("vectors", LONG, dimensions=8).embeddings, unit(right[-1:, :8]))
        assert near(api.embeddings("vectors", LONG).embedding, right[-1])
        assert (api.embed("vectors").embeddings, api.embeddings("vectors").embedding) == ([], [])
        assert [api.show(name).capabilities for name in ("vectors", "ranks")] == [["embedding"], ["rerank"]]
        with pytest.raises(ollama.ResponseError, match=r"^the input length exceeds the context length"):
            api.embed("vectors", LONG, truncate=False)
        with pytest.raises(ollama.ResponseError, match="does not support chat"):
            api.chat("vectors", [{"role": "user", "content": "Hi"}])


def test_reranking_in_each_shape(url, models):
    logits = computed(models["ranks"], tiny.TEXTS, "river")[:, 0]
    order = np.argsort(-logits).tolist()
    documents = [{"text": tiny.TEXTS[0]}, *tiny.TEXTS[1:]]
    for path in ("/v1/rerank", "/rerank", "/v2/rerank"):
        results = post(url, path, query="river", documents=documents, top_n=3, return_documents=True).json()["results"]
        assert [(each["index"], each["document"]["text"]) for each in results] == [
            (at, tiny.TEXTS[at]) for at in order[:3]
        ]
        assert results[0]["relevance_score"] == pytest.approx(1 / (1 + math.exp(-logits.max())), abs=0.005)
    bare = post(url, "/rerank", query="river", texts=tiny.TEXTS, raw_scores=True).json()
    assert bare == [{"index": at, "score": pytest.approx(logits[at], abs=0.005)} for at in order]


def test_what_a_request_asks_for_in_vain_is_named(url):
    def named(path, **body):
        answer = post(url, path, **body).raise_for_status()
        return answer.headers.get("x-mesh-ignored")

    assert named("/v1/embeddings", input=SHORT * 100, prompt_name="query", user="me") == "prompt_name"
    assert named("/api/embed", input="a", truncation_direction="left", keep_alive=-1) == "truncation_direction"
    assert named("/rerank", query="a", texts=["b"], truncation_direction="Right") is None
    assert named("/v2/rerank", query="a", documents=["b"], max_tokens_per_doc=5) == "max_tokens_per_doc"
    assert len(post(url, "/v1/embeddings", input="a", output_dimension=8).json()["data"][0]["embedding"]) == 8
    assert post(url, "/v1/rerank", query="a", documents=[]).json()["results"] == []


def test_objects_are_ranked_by_the_named_fields_and_come_back_whole(url):
    def ranked(query, documents, **more):
        return post(url, "/v1/rerank", query=query, documents=documents, return_documents=True, **more).json()[
            "results"
        ]

    (plain,) = ranked("river", ["the\nfox"])
    given = {"id": 7, "body": "fox", "title": "the"}
    (named,) = ranked({"text": "river"}, [given], rank_fields=["title", "summary", "body"])
    assert named == plain | {"document": {"text": "the\nfox", **given}}


@pytest.mark.parametrize(
    ("path", "body", "words"),
    [
        ("/v1/embeddings", {}, "input is required"),
        ("/v1/embeddings", {"input": 5}, "input must be"),
        ("/v1/embeddings", {"input": ["a", [1]]}, "input[1] must be a string"),
        ("/v1/embeddings", {"input": [[1], "a"]}, "input[1] must be a list"),
        ("/v1/embeddings", {"input": [[]]}, "no token ids"),
        ("/v1/embeddings", {"input": [[9906]]}, "check_embedding_ctx_length"),
        ("/v1/embeddings", {"input": [5] * LENGTH}, "context length"),
        ("/v1/embeddings", {"input": [""] * 40_000}, "at most 32768"),
        ("/v1/embeddings", {"input": "a", "dimensions": 33}, "from 1 to 32"),
        ("/v1/embeddings", {"input": "a", "encoding_format": "int8"}, "float or base64"),
        ("/v1/embeddings", {"input": "a", "model": "hash:4"}, "does not support embeddings"),
        ("/v1/embeddings", {"input": "a", "model": "ranks"}, "it is a reranker"),
        ("/v1/rerank", {"documents": ["a"]}, "query is required"),
        ("/v1/rerank", {"query": "a", "documents": [None]}, "documents[0]"),
        ("/v1/rerank", {"query": "a", "documents": [{"body": "a"}]}, "rank_fields names"),
        ("/v1/rerank", {"query": "a", "documents": ["a"], "model": "vectors"}, "does not support reranking"),
        ("/v1/rerank", {"query": "a", "documents": [LONG], "truncate": False}, "context length"),
        ("/chain", {"tokens": [1], "model": "vectors"}, "it is an embedding model"),
    ],
)
def test_a_bad_request_is_told_the_cause(path, body, words, room):
    answer = post(room.nodes["n1"].url, path, **body)
    assert answer.status_code == 400
    assert words in answer.json()["error"]["message"]


def test_a_request_without_a_model_gets_one_that_can_answer_it(room):
    for name in room.nodes:
        with room.client(name) as client:
            assert client.ask("Hi", max_tokens=1)["model"] == "hash:4"
            assert client.post("/v1/embeddings", {"input": "a"})["model"] == "vectors"


def test_the_python_clients_and_meshd_run(room, models):
    right, url = computed(models["vectors"], tiny.TEXTS), room.nodes["n1"].url

    async def asked():
        async with AsyncClient(url) as client:
            return await client.embed(tiny.TEXTS * 30), await client.rerank("river", SHORT)

    with room.client("n1") as client:
        assert trio.run(asked) == (vectors := client.embed(tiny.TEXTS * 30), client.rerank("river", SHORT))
        assert 'meshd_embedded_inputs_total{model="vectors"}' in client.text("/metrics")
    assert near(vectors, np.tile(right, (30, 1)))
    flags = "--url", url, "--state-dir", str(room.home / "cli"), "--here"
    assert near(json.loads(meshd("run", "vectors", SHORT[0], *flags).stdout), vectors[0])
    assert f"curl {url}/v1/rerank" in meshd("run", "ranks", *flags).stderr


def test_a_replica_that_freezes_and_dies_changes_no_vector(room):
    body = {"input": [f"{LONG} {number}"[number % 50 :] for number in range(400)], "truncate": True}
    with room.client("n1") as client, ThreadPoolExecutor(1) as pool:
        undisturbed = client.post("/v1/embeddings", body)
        room.freeze("n2")
        assert client.post("/v1/embeddings", body) == undisturbed
        answer = pool.submit(client.post, "/v1/embeddings", body)
        room.kill("n2")
        assert answer.result() == undisturbed
        counters = client.get("/status")["counters"]
    assert counters["batches_hedged"] + counters["batches_retried"]
    assert "Traceback" not in noise(room, "n1")


@pytest.mark.soak
@pytest.mark.parametrize("commit", [RELEASED, SECOND_RELEASE])
def test_released_nodes_go_on_chatting_beside_an_embedder(commit, models, tmp_path):
    with LocalRoom("", store=models["vectors"].path.parent, common=["--capacity-mb", "1000", "--offline"]) as room:
        room.add("new", "--model", "vectors", "--model", MODEL)
        room.store = None
        with room.client("new") as client:
            vectors = until(lambda: tried(lambda: client.embed(SHORT)), "the embedder answers")
            with code_from(export(commit, tmp_path)):
                room.add("old", "--model", MODEL)
                room.add("lost", "--model", "vectors")
            room.wait(nodes=2, replicas=2, timeout_s=PATIENCE_S, at=["new", "old"])
            assert client.embed(SHORT) == vectors
        with room.client("old") as client:
            assert streamed(client).tokens == expected(PROMPT, 64)
        assert all(node.alive and "Traceback" not in noise(room, name) for name, node in room.nodes.items())
