"""Structured output and tool calls on SmolLM2: validity, speed against free text, and deaths in the middle of an object.

STRUCTURED_ENGINES (llama,torch), STRUCTURED_PARTS (schemas,tools,speed,deaths) and STRUCTURED_SCHEMAS (0..200) select a part.
"""

from __future__ import annotations

import json
import os
import statistics
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

import jsonschema
import openai

from benchmarks import Recorder
from benchmarks._smollm2_gguf import smollm2_gguf
from meshd.cli.local_room import LocalRoom
from meshd.cli.pull import ensure
from tests.schemas import random_schema

PROMPTS = ["A person as JSON: ", "Paris is", "def f():", "Größe? ", "1, 2, 3,"]
FIELDS = {"name": "string", "born": "integer", "job": "string", "alive": "boolean", "city": "string"}
PERSON = {
    "type": "object",
    "properties": {name: {"type": kind} for name, kind in FIELDS.items()},
    "required": list(FIELDS),
    "additionalProperties": False,
}
ASK: dict[str, Any] = {"model": "", "messages": [{"role": "user", "content": "Who was Marie Curie?"}], "temperature": 0}


def verdict(text: str, finish: str, schema: dict[str, Any]) -> str:
    if finish == "length":
        return finish
    return "valid" if jsonschema.Draft202012Validator(schema).is_valid(json.loads(text)) else "invalid"


def schemas(api: openai.OpenAI, _room: LocalRoom) -> dict[str, Any]:
    def one(seed: int) -> list[str]:
        schema = random_schema(Random(seed))
        body = {"guided_json": schema, "seed": seed, "temperature": seed % 2 * 0.8}
        answer = api.completions.create(model="", prompt=PROMPTS, max_tokens=48, extra_body=body)
        return [verdict(choice.text, choice.finish_reason, schema) for choice in answer.choices]

    seeds = range(*map(int, os.environ.get("STRUCTURED_SCHEMAS", "0..200").split("..")))
    with ThreadPoolExecutor(8) as pool:
        return Counter(each for found in pool.map(one, seeds) for each in found)


def tools(api: openai.OpenAI, _room: LocalRoom) -> dict[str, Any]:
    found: Counter[str] = Counter()
    for seed in range(10):
        schema = random_schema(Random(seed))
        tool: Any = {"type": "function", "function": {"name": "record", "parameters": schema}}
        (choice,) = api.chat.completions.create(**ASK, tools=[tool], tool_choice=tool, max_tokens=90).choices
        found[verdict(choice.message.tool_calls[0].function.arguments, choice.finish_reason, schema)] += 1
    return found


def speed(api: openai.OpenAI, _room: LocalRoom) -> dict[str, Any]:
    """Whole requests with the same prompt and number of tokens, in turns. The time includes compiling the schema."""

    def timed(**body: Any) -> tuple[float, int]:
        began = time.perf_counter()
        tokens = api.chat.completions.create(**ASK, extra_body=body).usage.completion_tokens
        return time.perf_counter() - began, tokens

    first_s, tokens = timed(guided_json=PERSON, max_tokens=80)
    pairs = [
        (timed(guided_json=PERSON, max_tokens=tokens)[0], timed(ignore_eos=True, max_tokens=tokens)[0])
        for _ in range(15)
    ]
    ratios = [round(each, 3) for each in statistics.quantiles(guided / free for guided, free in pairs)]
    return {
        "tokens": tokens,
        "first_s": first_s,
        "free_s": statistics.median(free for _, free in pairs),
        "ratio_quartiles": ratios,
    }


def deaths(api: openai.OpenAI, room: LocalRoom) -> dict[str, Any]:
    """The exit is killed after 10, 20 and 30 tokens."""
    ask = {**ASK, "max_tokens": 80, "extra_body": {"guided_json": PERSON}}
    calm, same = api.chat.completions.create(**ask).choices[0].message.content, 0
    room.add("n2", "--layers", "0..30")
    entry = api.with_options(base_url=room.add("e0", "--capacity-mb", "0").url + "/v1")
    for at in (10, 20, 30):
        room.wait(replicas=2, timeout_s=120)
        stream, text = entry.chat.completions.create(**ask, stream=True), ""
        victim = stream.response.headers["x-mesh-route"].partition("[")[0]
        for count, chunk in enumerate(stream):
            text += chunk.choices[0].delta.content or ""
            if count == at:
                room.kill(victim)
        same += text == calm
        room.start(victim)
    return {
        "same": same,
        "recovered": sum(event["ev"] == "recovered" for event in room.nodes["e0"].events()),
        "object": calm,
    }


def run() -> None:
    record, parts = Recorder("structured"), {part.__name__: part for part in (schemas, tools, speed, deaths)}
    for engine in os.environ.get("STRUCTURED_ENGINES", "llama,torch").split(","):
        if engine == "llama":
            model = smollm2_gguf("Q8_0")
            spec, store = model.spec, model.path.parent
        else:
            spec, store = ensure("smollm2-135m")
        with LocalRoom(spec.name, store=store, common=["--threads", "1"]) as room:
            node = room.add("n1", "--layers", "0..30")
            room.wait(timeout_s=120)
            with openai.OpenAI(base_url=f"{node.url}/v1", api_key="none", max_retries=0) as api:
                for name in os.environ.get("STRUCTURED_PARTS", ",".join(parts)).split(","):
                    record.row(engine=engine, what=name, **parts[name](api, room))
