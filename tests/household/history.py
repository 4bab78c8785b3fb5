"""Turns a seed into a household and its history. The same seed always gives the same history."""

import random
from dataclasses import dataclass
from itertools import combinations

CACHES = ("dense", "window", "hybrid", "latent", "sparse", "compressed")
# meshd gives images only to the architectures of these models.
PROJECTORS = {"dense": "janus_pro", "hybrid": "qwen2vl_merger"}
# "drafts" is OpenAI's API with a response so repetitive that prompt lookup proposes draft tokens.
APIS = ("chain", "openai", "responses", "anthropic", "ollama", "drafts")
# A setting lasts for the whole history.
SETTINGS = ("q8", "released neighbour", "packet loss", "weights from peers")
SIDE_REQUESTS = ("burst", "schema", "tools", "image", "embeddings", "second model")
DISTURBANCES = (
    *("kill", "power cut", "freeze", "outage", "restart", "worker kill", "worker freeze"),
    *("full disk", "memory hog", "key rotation"),
)
FEATURES = (*CACHES, *APIS, *SETTINGS, *SIDE_REQUESTS, *DISTURBANCES)
# A step's second disturbance follows one of these events in the logs.
EVENT_TRIGGERS = ("failover", "spare wakes", "migration", "claim")
_REFUSED = ("compressed", "q8")  # meshd cannot quantise this cache, and says so.
_STEPS = 4
_CHATS = 3


@dataclass(frozen=True)
class Turn:
    """The next turn of a chat. With its response, the chat fills ``share`` of the advertised context."""

    chat: int
    share: float
    api: str
    entry: int

    def __str__(self):
        return f"chat {self.chat} to {self.share:.0%} by {self.api} at d{self.entry}"


@dataclass(frozen=True)
class Disturbance:
    """A fault or an administrator's action. ``hop`` selects its device from the route of the step's first turn."""

    kind: str
    trigger: str
    hop: int
    seconds: int

    def __str__(self):
        duration = f" for {self.seconds} s" if self.seconds else ""
        return f"on {self.trigger}, {self.kind} at hop {self.hop}{duration}"


@dataclass(frozen=True)
class Step:
    """Concurrent requests and their disturbances. `late_turn` is sent once the first turn has ended, before any repair."""

    turns: tuple[Turn, ...]
    side_requests: tuple[str, ...]
    disturbances: tuple[Disturbance, ...]
    late_turn: Turn

    def __str__(self):
        return "; ".join(map(str, (*self.turns, *self.side_requests, *self.disturbances, f"then {self.late_turn}")))


@dataclass(frozen=True)
class History:
    """A household and its steps. Each device has memory for one of ``shards`` parts of the weights, plus its `kv_mb`."""

    seed: int
    cache: str
    shards: int
    kv_mb: tuple[int, ...]
    settings: tuple[str, ...]
    steps: tuple[Step, ...]

    def __str__(self):
        devices = f"memory for 1/{self.shards} of the weights and {list(self.kv_mb)} MB of KV"
        return "; ".join((f"seed {self.seed}: {self.cache} cache", devices, *self.settings))

    def features_of(self, step, disturbances):
        """Return the features that meet in a step in which these kinds of disturbance occur."""
        apis = (turn.api for turn in (*step.turns, step.late_turn))
        return {self.cache, *self.settings, *apis, *step.side_requests, *disturbances}

    def uses(self, side_request):
        return any(side_request in step.side_requests for step in self.steps)


def history_of(seed):
    rng = random.Random(seed)
    devices = rng.choice((2, 2, 3, 4))
    shards = rng.choice((1, 2, devices, devices))
    settings = tuple(each for each in SETTINGS if rng.random() < 0.3)
    apis = rng.sample(APIS, rng.randint(1, 3))
    side_requests = rng.sample(SIDE_REQUESTS, rng.randint(0, 3))
    kinds = rng.sample(DISTURBANCES, rng.randint(2, 4))
    # A released neighbour is the last device. Apps avoid it, because its own faults as an entry node cannot be fixed.
    entries = devices - ("released neighbour" in settings)

    def turn(chat, share):
        return Turn(chat, share, rng.choice(apis), rng.randrange(entries))

    def disturbance(kind, triggers):
        seconds = {"freeze": rng.randint(2, 12), "outage": rng.randint(2, 12), "memory hog": 15}.get(kind, 0)
        return Disturbance(kind, rng.choice(triggers), rng.randrange(devices), seconds)

    def step(number, share):
        others = rng.sample(range(1, _CHATS), rng.randrange(_CHATS))
        disturbances = [disturbance(kinds[number % len(kinds)], ("prefill", "decode", "decode"))]
        if rng.random() < 0.4:
            disturbances.append(disturbance(kinds[(number + 1) % len(kinds)], EVENT_TRIGGERS))
        return Step(
            turns=(turn(0, share), *(turn(chat, rng.randint(10, 30) / 100) for chat in others)),
            side_requests=tuple(each for each in side_requests if rng.random() < 0.6),
            disturbances=tuple(disturbances),
            late_turn=turn(0, share),
        )

    shares = sorted(min(100, rng.randint(15, 110)) / 100 for _ in range(_STEPS))
    cache = rng.choice(list(PROJECTORS) if "image" in side_requests else ("dense", "dense", *CACHES))
    return History(
        seed=seed,
        cache=cache,
        shards=shards,
        kv_mb=tuple(rng.randrange(130, 190, 10) for _ in range(devices)),
        settings=tuple(each for each in settings if (cache, each) != _REFUSED),
        steps=tuple(step(number, share) for number, share in enumerate(shares)),
    )


def pairs_never_met(meetings):
    """Return the pairs of features that could meet, but are together in none of the sets in ``meetings``."""
    without_images = ((cache, "image") for cache in CACHES if cache not in PROJECTORS)
    impossible = {*combinations(CACHES, 2), *without_images, _REFUSED}
    possible = (pair for pair in combinations(FEATURES, 2) if pair not in impossible)
    return [pair for pair in possible if not any(set(pair) <= met for met in meetings)]
