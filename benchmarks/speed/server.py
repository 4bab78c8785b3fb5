"""One node against ``llama-server``, both with their defaults, through ``/v1/chat/completions``.

``LLAMA_BIN`` is the folder of an unpacked archive of llama.cpp. It has the server, and meshd computes with its libraries. The
programs take turns, and a ratio is the median of the rounds' ratios. A prompt's time ends with the first token.

In ``speed``, meshd's KV cache is full (`cache_filler`), while its rivals start empty. That part ends with the latencies of
twenty requests. It also has Ollama, which needs ``micromamba``. By default Ollama answers one request at a time, and the server
four. It runs no Jinja, so it gets a template that makes the server's prompts. It reports no cached tokens, so each long prompt
begins with another system message. ``SERVER_TOKENS`` (64,500,32) are the lengths of one stream, of the prompt, and of each
client's answer.

``SERVER_MODELS`` (1.7B-Q4_K_M,360M-Q8_0,experts) names sizes of SmolLM2, GGUF files, or ``experts`` for a random model in
Qwen3.6's shapes. meshd does not quantise SmolLM3, so that must be given as a file. ``SERVER_ROUNDS`` (5), ``SERVER_TURNS`` (10).

``SERVER_PARTS`` (speed,sampling,cold,start,drafts,turns,long): the last three run only for SmolLM2-1.7B.
``drafts`` pulls SmolLM2-135M, with which both programs then guess.

The manual's figures for Granite Q8_0 and SmolLM2-1.7B Q4_K_M have three rounds, no draft model, and ``SERVER_TOKENS=32,200,16``,
except for Granite with AVX2. With AVX2, SmolLM2's throughput against the server is the lower of two rounds. On the two older
CPUs, meshd's cache was not full. For long contexts, the faster of the server's two attention modes counts.
"""

import itertools
import json
import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import httpx

from benchmarks import Recorder, quantiles
from benchmarks.rigs import llama_server, ollama_server
from benchmarks.rigs.askers import Streamed
from benchmarks.rigs.cache_filler import capacity_flag, document, fill_caches
from benchmarks.rigs.gguf_file import FOLDER, pulled, quantised, smollm2
from benchmarks.rigs.random_experts import random_experts
from benchmarks.rigs.versions import CURRENT, in_turns, node_of

MODELS = os.environ.get("SERVER_MODELS", "1.7B-Q4_K_M,360M-Q8_0,experts").split(",")
PARTS = os.environ.get("SERVER_PARTS", "speed,sampling,cold,start,drafts,turns,long").split(",")
PARTS_OF_THE_1_7B = ("drafts", "turns", "long")
ROUNDS = int(os.environ.get("SERVER_ROUNDS", "5"))
TURNS = int(os.environ.get("SERVER_TURNS", "10"))
STREAM_TOKENS, PROMPT_TOKENS, CLIENT_TOKENS = map(int, os.environ.get("SERVER_TOKENS", "64,500,32").split(","))
CLIENTS = 8
LATENCY_REQUESTS = 20
DRAFT = "135M-Q4_K_M"  # as `meshd run` fetches it
QUESTIONS = ("Why?", "What happened then?", "Who else was there?", "Go on.")
TOPICS = ("a lighthouse", "a glacier", "bees", "a desert", "an old clock", "a river", "a violin", "a comet", "a bakery")
PROSE = (
    "Explain to a child how a bicycle's gears work.",
    "What should I see in Lisbon in three days?",
    "Write a letter asking my landlord to mend the heating.",
    "Why did the Roman Empire fall?",
    "How do I bake a simple loaf of bread?",
)
CODE = (
    "Write a Python class for a stack with push, pop and peek.",
    "Write a C function that reverses a linked list.",
    "Write a Python script that counts the words of a file.",
    "Write a Python function that merges two sorted lists, with tests.",
    "Write a JavaScript function that counts the words in a string.",
)
_TOKENS_A_LINE = 12  # of `_notes`, with SmolLM2's tokenizer


@dataclass(slots=True)
class Chat(Streamed):
    text: str = ""
    usage: dict = field(default_factory=dict)


def run():
    os.environ["LLAMA_CPP_LIB_PATH"] = llama_server.server_folder()
    for name in MODELS:
        bench = Bench(file_of(name))
        for part in PARTS:
            if "1.7B" in bench.model.name or part not in PARTS_OF_THE_1_7B:
                getattr(bench, part)()


def file_of(name):
    """The GGUF for one of ``SERVER_MODELS``."""
    if name.endswith(".gguf"):
        return Path(name)
    FOLDER.mkdir(exist_ok=True)
    if name == "experts":
        return random_experts(FOLDER, file_of(DRAFT))
    size, _, kind = name.partition("-")
    return quantised(smollm2(size), FOLDER, kind)


class Bench:
    def __init__(self, file):
        self.file, self.model = file, CURRENT.pulled(file)
        self.row = partial(Recorder("server").row, model=self.model.name)

    @contextmanager
    def node(self):
        with node_of(CURRENT, self.file) as url:
            yield partial(chat, url)

    @contextmanager
    def full_node(self):
        """A node whose KV cache is full."""
        with node_of(CURRENT, self.file, *capacity_flag(self.model, [self.model.spec.whole])) as url:
            self.row(what="share of the KV cache that is filled", shares=fill_caches([url]))
            yield partial(chat, url)

    @contextmanager
    def server(self, *flags):
        with llama_server.llama_server(self.file, *flags) as url:
            yield partial(chat, url)

    @contextmanager
    def both(self):
        """Each after a first answer."""
        with self.node() as ours, self.server() as theirs:
            for ask in (ours, theirs):
                ask(_story("a cat"), 16)
            yield {"meshd": ours, "server": theirs}

    @contextmanager
    def with_ollama(self):
        """All three, each after a first answer."""
        with (
            self.full_node() as ours,
            llama_server.llama_server(self.file) as server,
            ollama_server.ollama_server(self.file, _go_template(server)) as ollama,
        ):
            rivals = {
                "meshd": ours,
                "server": partial(chat, server),
                "ollama": partial(chat, ollama, model=ollama_server.MODEL),
            }
            lengths = {name: ask(_story("a cat"), 16).usage["prompt_tokens"] for name, ask in rivals.items()}
            if len(set(lengths.values())) > 1:
                raise RuntimeError(f"one question became prompts of different lengths: {lengths}")
            yield rivals

    def compare(self, what, rivals, measure, rounds=ROUNDS):
        """``measure`` takes a rival and the round's number. ``ratio`` is against the best of the other rivals."""
        found = {name: [] for name in rivals}
        for number in range(rounds):
            for name in sorted(rivals, reverse=bool(number % 2)):
                found[name].append(measure(rivals[name], number))
        medians = {name: statistics.median(values) for name, values in found.items()}
        ours = found.pop("meshd")
        best = [max(theirs) for theirs in zip(*found.values(), strict=True)]
        against = {f"against_{name}": _ratio(ours, theirs) for name, theirs in found.items()}
        self.row(what=what, ratio=_ratio(ours, best), **against, **medians)

    def speed(self):
        with self.with_ollama() as rivals:
            for what, measure in SPEEDS.items():
                self.compare(what, rivals, measure)
            self.latencies(rivals)

    def latencies(self, rivals):
        """Record the distributions of one client's time to the first token, and of its inter-token latency."""
        answers = {name: [] for name in rivals}
        for number in range(LATENCY_REQUESTS):
            question = f"{document(PROMPT_TOKENS)}\nIgnore these words. Write a long story about {TOPICS[0]}."
            messages = [{"role": "system", "content": str(number)}, {"role": "user", "content": question}]
            for name in in_turns(rivals, number):
                answers[name].append(rivals[name](messages, CLIENT_TOKENS))
        for name, found in answers.items():
            first_ms = quantiles([answer.first_ms for answer in found])
            gaps_ms = quantiles([gap for answer in found for gap in answer.gaps_ms])
            self.row(what="latencies", program=name, first_ms=first_ms, gaps_ms=gaps_ms)

    def sampling(self):
        with self.both() as rivals:
            for sampling in ({"temperature": 0.7}, {"temperature": 0.7, "top_p": 0.95}):
                self.compare(f"one stream with {sampling}, tokens/s", rivals, partial(_speed, **sampling))

    def drafts(self):
        """Against the server alone, and with the same draft model."""
        small = file_of(DRAFT)
        pulled(small)
        guessing = ("--spec-type", "draft-simple", "--model-draft", small)
        with self.node() as ours, self.server() as plain, self.server(*guessing) as drafting:
            rivals = {"meshd": ours, "server": plain, "server_with_draft": drafting}
            for ask in (*rivals.values(), ours, ours):  # the node loads its draft model meanwhile
                ask(_story("a cat"), 48)
            for kind, questions in (("prose", PROSE), ("code", CODE)):
                self.compare(f"one stream of {kind} with a draft, tokens/s", rivals, partial(_answer_speed, questions))

    def cold(self):
        """A history of which nothing is cached."""

        def read(ask, number):
            messages = [{"role": "user", "content": f"{number} Tell me a story."}]
            for turn in range(4):
                messages += _asked_on(Chat(0, text=_notes(turn, 200)[0]["content"]), turn)
            return _reading(ask(messages, 1))

        with self.both() as rivals:
            self.compare("a cold history of long answers, tokens/s", rivals, read)

    def turns(self):
        """The first token of a chat's turns from the second on."""

        def talk(ask, number):
            messages = _story(TOPICS[number % len(TOPICS)])
            waits = []
            for turn in range(TURNS):
                answer = ask(messages, 48)
                waits.append(answer.first_ms / 1e3)
                messages += _asked_on(answer, turn)
            return statistics.median(waits[1:])

        with self.both() as rivals:
            self.compare("later turns of a chat, first token, s", rivals, talk)

    def long(self):
        """Each rival keeps what it has read, so the longest text costs only its last part."""
        with ExitStack() as running:
            rivals = running.enter_context(self.both())
            self.compare("a prompt of 4000, tokens/s", rivals, lambda ask, n: _reading(ask(_notes(n, 4000), 1)), 1)
            rivals["server_without_flash_attention"] = running.enter_context(self.server("--flash-attn", "off"))
            self.compare("one stream after 7000, tokens/s", rivals, _speed_after_notes)

    def start(self):
        def first_answer_s(program, _number):
            began = time.perf_counter()
            with program() as ask:
                ask(_story("a cat"), 8)
                return time.perf_counter() - began

        first_answer_s(self.node, 0)
        self.compare("start to first answer, s", {"meshd": self.node, "server": self.server}, first_answer_s)


def _ratio(ours, theirs):
    return statistics.median(our / their for our, their in zip(ours, theirs, strict=True))


def _go_template(server):
    """The prompts that ``llama-server`` makes of one question, with a system message and without, as Ollama's template."""

    def prompt(*messages):
        response = httpx.post(f"{server}/apply-template", json={"messages": messages}, trust_env=False, timeout=60)
        return response.raise_for_status().json()["prompt"]

    system = {"role": "system", "content": "{{ .System }}"}
    question = {"role": "user", "content": "{{ .Prompt }}"}
    return "{{ if .System }}" + prompt(system, question) + "{{ else }}" + prompt(question) + "{{ end }}"


def _speed(ask, number, **sampling):
    return decode_speed(ask(_story(TOPICS[number % len(TOPICS)]), STREAM_TOKENS, **sampling))


def _prompt_speed(ask, number):
    return _reading(ask([{"role": "system", "content": str(number)}, *_notes(number, PROMPT_TOKENS)], 1))


def _speed_together(ask, number):
    stories = [_story(f"{topic}, part {number}") for topic in TOPICS[:CLIENTS]]
    began = time.perf_counter()
    with ThreadPoolExecutor(CLIENTS) as people:
        answers = list(people.map(lambda story: ask(story, CLIENT_TOKENS), stories))
    return sum(answer.usage["completion_tokens"] for answer in answers) / (time.perf_counter() - began)


SPEEDS = {
    "one stream, tokens/s": _speed,
    f"a prompt of {PROMPT_TOKENS}, tokens/s": _prompt_speed,
    f"{CLIENTS} clients with their prompts, tokens/s": _speed_together,
}


def _speed_after_notes(ask, number):
    return decode_speed(ask(_notes(0, 7000, TOPICS[number % len(TOPICS)]), 24))


def _answer_speed(questions, ask, number):
    return decode_speed(ask([{"role": "user", "content": questions[number % len(questions)]}], 96))


def decode_speed(answer):
    """Return the tokens per second after the first token. A chunk may hold several."""
    return (answer.usage["completion_tokens"] - 1) / (answer.times[-1] - answer.times[0])


def _cached(answer):
    return (answer.usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)


def _reading(answer):
    return 1e3 * (answer.usage["prompt_tokens"] - _cached(answer)) / answer.first_ms


def _asked_on(answer, turn):
    question = QUESTIONS[turn % len(QUESTIONS)]
    return [{"role": "assistant", "content": answer.text}, {"role": "user", "content": question}]


def _story(topic):
    return [{"role": "user", "content": f"Write a long story about {topic}."}]


def _notes(number, tokens, topic="a cat"):
    """A question of about so many tokens. Those with one ``number`` begin alike."""
    lines = (f"Note {100 + at % 900}: I saw {TOPICS[(at * at + number) % len(TOPICS)]}." for at in itertools.count())
    notes = "\n".join(itertools.islice(lines, tokens // _TOKENS_A_LINE))
    return [{"role": "user", "content": f"{number}\n{notes}\nIgnore the notes. Write a long story about {topic}."}]


def chat(url, messages, tokens, **sampling):
    """One streamed answer. A chunk with text or a thought counts as a token."""
    body = {"messages": messages, "max_tokens": tokens, "temperature": 0.0, "seed": 1, **sampling}
    body |= {"stream": True, "stream_options": {"include_usage": True}}
    with httpx.Client(trust_env=False, timeout=1800, verify=False) as client:  # no TLS, so no certificates to load
        answer = Chat(time.perf_counter())
        with client.stream("POST", f"{url}/v1/chat/completions", json=body) as response:
            for line in response.raise_for_status().iter_lines():
                event = json.loads(line[6:]) if line.startswith("data: {") else {}
                answer.usage = event.get("usage") or answer.usage
                for delta in (choice["delta"] for choice in event.get("choices", ())):
                    answer.text += delta.get("content") or ""
                    if delta.get("content") or delta.get("reasoning_content"):
                        answer.times.append(time.perf_counter())
    answer.times = answer.times or [time.perf_counter()]
    return answer
