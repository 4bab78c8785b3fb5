"""Questions to a room, for the benchmarks of guesses."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import Any

from meshd.cli.local_room import LocalRoom

TOKENS = 64
READY_S = 180


def ask(room: LocalRoom, question: str, **body: Any) -> dict[str, Any]:
    """One answer of ``/chain`` at the node n1."""
    with room.client("n1", timeout_s=READY_S) as client:
        messages = [{"role": "user", "content": question}]
        answer: dict[str, Any] = client.post("/chain", {"messages": messages, "max_tokens": TOKENS, "seed": 7, **body})
        return answer


def crowd_ratio(room: LocalRoom, clients: int, tokens: int) -> float:
    """The speed of so many clients at once with guesses, against that without. Their prompts' time is left out."""
    rates, said = {False: 0.0, True: 0.0}, set()
    with ThreadPoolExecutor(clients) as pool:
        for drafts in (False, True, True, False):
            asked = [
                pool.submit(ask, room, f"Tell me about the number {i}.", max_tokens=tokens, drafts=drafts)
                for i in range(clients)
            ]
            rates[drafts] += sum(each.result()["timings"]["tokens_per_s"] for each in asked)
            said.add(tuple(tuple(each.result()["tokens"]) for each in asked))
    if len(said) > 1:
        raise RuntimeError("guesses changed an answer")
    return rates[True] / rates[False]
