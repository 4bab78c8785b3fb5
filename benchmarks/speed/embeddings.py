"""Embeddings: agreement with sentence-transformers, speed against llama-server, and a second node.

``EMBEDDING_PARTS`` (agreement,cores,one,nodes). ``agreement`` needs the package ``sentence-transformers``. The others need
``LLAMA_BIN``, whose libraries meshd uses too, and in ``EMBEDDING_GGUF`` a file that both servers load: ``cores`` compares them
with their default threads, ``one`` with one thread, and ``nodes`` adds a second node. ``EMBEDDING_TEXTS`` is the batch's size.
"""

import importlib.util
import os
import tempfile
import time
from contextlib import contextmanager
from pathlib import Path

import httpx
import numpy as np

from benchmarks import Recorder
from benchmarks.rigs import llama_server
from benchmarks.rigs.texts import texts
from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.pull import fetch
from meshd.models.storage.store import ModelStore

MODELS = (
    "sentence-transformers/all-MiniLM-L6-v2",
    "intfloat/e5-small-v2",
    "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2",
)
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
QUERY = "Where is the river?"
COUNT = int(os.environ.get("EMBEDDING_TEXTS", "2000"))
PARTS = os.environ.get("EMBEDDING_PARTS", "agreement,cores,one,nodes").split(",")


def run():
    recorder = Recorder("embeddings")
    with tempfile.TemporaryDirectory() as folder:
        store = ModelStore(Path(folder))
        if "agreement" in PARTS and importlib.util.find_spec("sentence_transformers"):
            _agreement(recorder, store)
        elif "agreement" in PARTS:
            recorder.row(skipped="agreement: sentence-transformers is not installed")
        if llama_server.FOLDER and (file := os.environ.get("EMBEDDING_GGUF")):
            _speed(recorder, store, file)
        elif PARTS != ["agreement"]:
            recorder.row(skipped="speeds: LLAMA_BIN or EMBEDDING_GGUF is not set")


def _agreement(recorder, store):
    from sentence_transformers import CrossEncoder, SentenceTransformer  # noqa: PLC0415  # may be absent

    given = texts(200)
    for name in (*MODELS, RERANKER):
        with LocalRoom(fetch(name, store).name, store=store.root) as room:
            room.add("n1")
            room.wait()
            with room.client() as client:
                ours = (
                    client.rerank(QUERY, given, raw_scores=True) if name == RERANKER else np.array(client.embed(given))
                )
        if name == RERANKER:
            theirs = CrossEncoder(name).predict([(QUERY, text) for text in given])
            in_our_order = theirs[[position for position, _ in ours]]
            off = float(np.abs(in_our_order - [score for _, score in ours]).max())
            moved = int((in_our_order != np.sort(theirs)[::-1]).sum())
            recorder.row(model=name, largest_difference=off, other_places=moved, of=len(given))
        else:
            recorder.row(
                model=name, least_cosine=f"{_cosines(ours, SentenceTransformer(name).encode(given)).min():.6f}"
            )


def _cosines(ours, theirs):
    return (ours * theirs).sum(1) / np.linalg.norm(ours, axis=1) / np.linalg.norm(theirs, axis=1)


def _timed(url, given):
    httpx.post(f"{url}/v1/embeddings", json={"input": given[:32]}, timeout=600, trust_env=False).raise_for_status()
    began = time.perf_counter()
    answer = httpx.post(f"{url}/v1/embeddings", json={"input": given}, timeout=600, trust_env=False)
    took_s = time.perf_counter() - began
    return len(given) / took_s, np.array([entry["embedding"] for entry in answer.raise_for_status().json()["data"]])


def _speed(recorder, store, file):
    os.environ["LLAMA_CPP_LIB_PATH"] = llama_server.FOLDER
    given, name = texts(COUNT, long=False, for_llama_server=True), fetch(file, store).name
    if "cores" in PARTS:
        with _room(name, store) as room:
            _against_the_server(recorder, file, given, room.nodes["n1"].url, os.cpu_count())
    if "one" in PARTS or "nodes" in PARTS:
        with _room(name, store, "--threads", "1") as room:
            if "one" in PARTS:
                _against_the_server(recorder, file, given, room.nodes["n1"].url, 1)
            if "nodes" in PARTS:
                _two_nodes(recorder, room, given)


@contextmanager
def _room(name, store, *flags):
    with LocalRoom(name, store=store.root, common=flags) as room:
        room.add("n1")
        room.wait()
        yield room


def _against_the_server(recorder, file, given, own_url, threads):
    """The servers take turns with each fifth of the texts, because a shared machine changes its speed."""
    flags = "--embedding", "--threads", str(threads), "--threads-batch", str(threads)
    with llama_server.llama_server(file, *flags) as url:
        rounds = [(*_timed(own_url, given[at::5]), *_timed(url, given[at::5])) for at in range(5)]
    speeds, ours, references, theirs = zip(*rounds, strict=True)
    recorder.row(
        threads=threads,
        texts_per_s=float(np.median(speeds)),
        llama_server=float(np.median(references)),
        ratio=float(np.median(np.divide(speeds, references))),
        cosine=f"{_cosines(np.concatenate(ours), np.concatenate(theirs)).min():.6f}",
    )


def _two_nodes(recorder, room, given):
    url = room.nodes["n1"].url
    alone, _ = _timed(url, given)
    room.add("n2")
    room.wait(replicas=2)
    together, _ = _timed(url, given)
    recorder.row(nodes=2, texts_per_s=together, ratio=together / alone)


if __name__ == "__main__":
    run()
