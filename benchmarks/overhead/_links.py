"""Whether another replica, or speculation, slows a response on a slow link.

The model is wide and cheap, with random weights, so that its hidden states take longer to send at 10 Mbit/s than to compute.
Its draft model is its own first layer. Two replicas are compared with a single node, over a whole request with a long prompt.
Speculation is compared with ``"drafts": false`` on two shards. Every room is new, and ``first`` is its first response's ratio.
"""

from contextlib import ExitStack
from functools import partial
from statistics import median

from benchmarks import ratio_fields
from benchmarks.rigs.askers import random_ids
from benchmarks.rigs.delay import limit_bandwidth
from benchmarks.rigs.device_room import DeviceRoom, shards
from benchmarks.rigs.gguf_file import FOLDER
from benchmarks.rigs.random_gguf import random_gguf
from benchmarks.rigs.versions import in_turns
from meshd.cli.chaos.netlab import NetLab

CORES = 0.8
LONG_PROMPT_TOKENS = 1024  # Replicas rarely share a much shorter prefill.
SHORT_PROMPT_TOKENS = 8
TEMPERATURE = 3.0


def measure(row, work, version, link):
    model = version.pulled(random_gguf(FOLDER, "wide"))
    draft = version.pulled(random_gguf(FOLDER, "wide-draft"))
    with ExitStack() as stack:
        net = None
        if link != "loopback":
            net = stack.enter_context(NetLab(4))
            limit_bandwidth(net, float(link))
        new_room = partial(DeviceRoom, model, "--draft", draft.name, version=version, cores=CORES)
        with new_room() as lone, new_room(net=net) as replicas:
            lone.start([model.spec.whole])
            replicas.start([model.spec.whole] * 2)
            requests = _requests(work, model, LONG_PROMPT_TOKENS)
            row(what="another replica", **_compare(replicas.ask, lone.ask, requests, "request"))
        with new_room(net=net, first_host=2) as sharded:
            sharded.start(shards(model, 2))
            requests = _requests(work, model, SHORT_PROMPT_TOKENS)
            row(what="speculation", **_compare(sharded.ask, partial(sharded.ask, drafts=False), requests, "decode"))


def _requests(work, model, prompt_tokens):
    body = {"max_tokens": work.tokens, "temperature": TEMPERATURE}
    return [
        body | {"tokens": random_ids(number, prompt_tokens, model.spec.vocab_size), "seed": number}
        for number in range(work.rounds)
    ]


def _compare(ask, ask_without, requests, phase):
    """Return the fields of a row, whose ratio is that of the speeds in ``phase``."""
    ratios = {"request": [], "prefill": [], "decode": []}
    finals = []
    for number, request in enumerate(requests):
        responses = {each: each(**request) for each in in_turns((ask, ask_without), number)}
        if responses[ask].tokens != responses[ask_without].tokens:
            raise RuntimeError(f"the responses of round {number} differ")
        finals.append(responses[ask].final)
        timings = finals[-1]["timings"]
        without = responses[ask_without].final["timings"]
        ratios["request"].append(without["total_ms"] / timings["total_ms"])
        ratios["prefill"].append(without["ttft_ms"] / timings["ttft_ms"])
        ratios["decode"].append(timings["tokens_per_s"] / without["tokens_per_s"])
    phases = {name: median(ratios[name]) for name in ("prefill", "decode")} if phase == "request" else {}
    return {
        "first": ratios[phase][0],
        **ratio_fields(ratios[phase]),
        **phases,
        "tokens_per_s": median(each["timings"]["tokens_per_s"] for each in finals),
        "stages": [len(each["route"]) for each in finals],
        "proposed": [each["drafts"]["proposed"] for each in finals],
        "accepted": [each["drafts"]["accepted"] for each in finals],
    }
