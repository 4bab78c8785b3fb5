"""Structured output: how many answers of SmolLM2-135M Q8_0 are valid, for 20 random JSON schemas and five prompts each."""

from __future__ import annotations

import json
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from random import Random
from typing import Any

import jsonschema
import openai

from benchmarks import Recorder
from benchmarks.rigs.smollm2_gguf import smollm2_gguf
from meshd.cli.local_room import LocalRoom
from tests.schemas import random_schema

SCHEMAS = 20
PROMPTS = ["A person as JSON: ", "Paris is", "def f():", "Größe? ", "1, 2, 3,"]


def verdict(text: str, finish: str, schema: dict[str, Any]) -> str:
    if finish == "length":
        return finish
    return "valid" if jsonschema.Draft202012Validator(schema).is_valid(json.loads(text)) else "invalid"


def schemas(api: openai.OpenAI) -> dict[str, Any]:
    def one(seed: int) -> list[str]:
        schema = random_schema(Random(seed))
        body = {"guided_json": schema, "seed": seed, "temperature": seed % 2 * 0.8}
        answer = api.completions.create(model="", prompt=PROMPTS, max_tokens=48, extra_body=body)
        return [verdict(choice.text, choice.finish_reason, schema) for choice in answer.choices]

    with ThreadPoolExecutor(8) as pool:
        return Counter(each for found in pool.map(one, range(SCHEMAS)) for each in found)


def run() -> None:
    model = smollm2_gguf("Q8_0")
    with LocalRoom(model.name, store=model.path.parent, common=["--threads", "1"]) as room:
        node = room.add("n1", "--layers", str(model.spec.whole))
        room.wait(timeout_s=120)
        with openai.OpenAI(base_url=f"{node.url}/v1", api_key="none", max_retries=0) as api:
            Recorder("structured").row(schemas=SCHEMAS, **schemas(api))
