"""Plays a history in a home, and collects the violated invariants."""

import random
import shutil
import subprocess
import time
from collections import defaultdict
from dataclasses import dataclass, field, replace
from functools import partial

import httpx

from meshd.cli.local_room import LocalRoom
from meshd.models.storage.store import ModelStore
from tests.household import apps, checks
from tests.household.home import OVERHEAD_MB, Home, running
from tests.household.invariants import Violation, judge_log, judge_recovery, judge_response, was_in_prefill
from tests.household.models import CHAT, SIDE_MODELS, copy_uncached, weights_mb
from tests.household.step import Exchange, StepPlayer, in_background
from tests.rooms import TORCH_PATIENCE_S, until

_FILLER_TOKENS = 400
# A compressed cache is so small that it is not full even then.
_MAX_FILLERS = 28
_PACKET_LOSS = 0.01
# Each further model's engine takes this much of a node's capacity.
_SIDE_MODEL_MB = 110
_PROJECTOR_MB = 192


@dataclass
class Outcome:
    """What a history has shown. Each set in `meetings` has the features that were really active in one step."""

    trace: list[str] = field(default_factory=list)
    violations: list[Violation] = field(default_factory=list)
    meetings: list[set[str]] = field(default_factory=list)


class _Broken(Exception):
    """The room cannot go on with the history."""


class Runner:
    """One run of a history. The folders ``store``, ``code`` and ``released`` have its models, and two versions of meshd."""

    def __init__(self, history, store, code, released):
        self._history = history
        self._store = store
        self._code = code
        self._released = released
        self._home = Home()
        self._rng = random.Random(history.seed)
        self._chats = defaultdict(list)
        self._models = {CHAT}
        self._disturbances = []  # These kinds have occurred in the current step.
        self._context = 0  # The room advertised this context when it was last healthy.
        self._began = time.monotonic()
        self._outcome = Outcome()

    def run(self, logs):
        """Return the history's outcome, and leave the nodes' logs in the folder ``logs``."""
        self._note(self._history)
        with self._home:
            self._build(logs)
            try:
                at_start = self._start()
                self._fill_caches()
                for number, step in enumerate(self._history.steps, 1):
                    self._note(f"step {number}: {step}")
                    self._play(step)
                self._shut_down(at_start)
            except _Broken:
                self._note("the history ends early")
            except (AssertionError, TimeoutError, subprocess.TimeoutExpired, httpx.HTTPError) as error:
                self._report(Violation("unresponsive node", repr(error)))
            self._check_oom_kills()
            for device in self._ours:
                self._report(judge_log(device.name, device.node.log.read_text(errors="replace")))
        return self._outcome

    def _build(self, logs):
        history, home = self._history, self._home
        has_neighbour = "released neighbour" in history.settings
        codes = [self._code] * (len(history.kv_mb) - has_neighbour) + [self._released] * has_neighbour
        shard_mb = weights_mb(self._store) // history.shards + _PROJECTOR_MB * history.uses("image")
        memory_mb = [OVERHEAD_MB + shard_mb + kv_mb for kv_mb in history.kv_mb]
        memory_mb[0] += _SIDE_MODEL_MB * sum(map(history.uses, SIDE_MODELS))
        home.build(memory_mb, codes, logs)
        home.released = home.devices[len(codes) - has_neighbour :]
        self._ours = home.devices[: len(codes) - has_neighbour]
        self._oom_kills = dict.fromkeys(home.devices, 0)
        from_peers = "weights from peers" in history.settings
        for device in home.devices[:2] if from_peers else home.devices:
            shutil.copytree(self._store, device.disk / "models", copy_function=copy_uncached)
        # The second device keeps the side models. They first load during a step, which could lose their only copy.
        if from_peers:
            ModelStore(home.devices[1].disk / "models").remove(CHAT)

    def _start(self):
        """Start the lone node and the room, and return each device's footprint before it had a model."""
        home = self._home
        kv_type = ("--kv-type", "q8") if "q8" in self._history.settings else ()
        lone = home.enter_context(LocalRoom(CHAT, self._store))
        flags = ("--capacity-mb", "2000", "--threads", "1", "--draft", "off", *kv_type)
        self._lone_url = lone.add("lone", *flags, through=running(self._code)).url
        for device in home.devices:
            home.room.start(device.name)
        self._require("healing", partial(checks.strangers, home))
        at_start = {device: checks.footprint(device) for device in self._ours}
        self._command("run", CHAT, *kv_type)
        self._heal()
        lone.wait(timeout_s=TORCH_PATIENCE_S)
        if "packet loss" in self._history.settings:
            home.lab.lose(_PACKET_LOSS, home.links())
        return at_start

    def _fill_caches(self):
        """Start chats until the room has evicted a part of one. Each gets a second turn, so that the room tries to keep it."""

        def ask(messages):
            body = {"model": CHAT, "messages": messages, "wait": True}
            response = self._home.http.post(f"{self._ours[0].node.url}/chain", json=body, timeout=TORCH_PATIENCE_S)
            self._insist("lost response", response.is_error and f"while the caches filled: {response.text}")
            return response.json()

        def is_cached(chat):
            return ask(chat)["usage"]["prompt_tokens_details"]["cached_tokens"] > _FILLER_TOKENS - 64

        rng = random.Random(0)
        chats = []
        while all(map(is_cached, chats)) and len(chats) < _MAX_FILLERS:
            for _ in range(max(2, len(chats) // 2)):
                first = apps.user_message(rng, _FILLER_TOKENS)
                chats.append([first, {"role": "assistant", "content": ask([first])["text"]}, apps.user_message(rng, 8)])
        self._note(f"the caches are filled with {len(chats)} chats")
        self._check_oom_kills()

    def _play(self, step):
        first, *others = map(self._turn, step.turns)
        late = self._turn(step.late_turn)
        others += [each for kind in step.side_requests for each in self._side_exchanges(kind)]
        self._models |= {each.request.body["model"] for each in others}
        player = StepPlayer(self._home, self._ours, self._context, self._note)
        self._disturbances = player.circumstances.disturbances
        player.circumstances.has_release_taken_over = self._has_release_taken_over()
        player.circumstances.surviving_context = checks.hive_of(self._ours[0]).get("context_after_failure", 0)
        try:
            for exchange in (first, *others):
                player.start(exchange)
            for disturbance in step.disturbances:
                player.arm(disturbance)
            self._insist("hung response", player.hung([first]))
            player.start(late)
            self._insist("hung response", player.hung(player.exchanges))
            player.disarm()
            self._check_diagnosis(player.struck)
        finally:
            player.repair()
        try:
            self._heal()
        finally:
            self._judge(player)
        self._expect("doctor", partial(checks.false_alarm, self._ours[0]))
        self._outcome.meetings.append(self._history.features_of(step, self._disturbances))

    def _turn(self, turn):
        """Return a chat's next exchange. The chat continues with the lone node's response, whatever the room does."""
        messages = apps.continued(self._chats[turn.chat], self._rng, int(turn.share * self._context), self._context)
        request = apps.chat_request(f"turn {len(messages) // 2 + 1} of chat {turn.chat}", turn.api, messages)
        expected = self._ask_lone_node(request)
        self._chats[turn.chat] = [*messages, {"role": "assistant", "content": expected.text}]
        return Exchange(request, turn.entry, expected)

    def _side_exchanges(self, kind):
        entry = self._rng.randrange(len(self._ours))
        for request in apps.side_requests(kind, self._rng):
            expected = self._ask_lone_node(request)
            tokens = expected.prompt_tokens + apps.RESPONSE_TOKENS if expected.prompt_tokens else request.tokens
            counted = replace(request, tokens=tokens)
            yield from (Exchange(counted, entry, expected) for _ in range(apps.COPIES.get(kind, 1)))

    def _ask_lone_node(self, request):
        task = in_background(apps.send, self._home.http, self._lone_url, request, apps.Response())
        response = task.result(TORCH_PATIENCE_S)
        is_complete = response.text and response.finish and not response.error
        self._insist("lost response", not is_complete and f"the lone node gave {request.label} {response}")
        return response

    def _judge(self, player):
        circumstances = player.circumstances
        circumstances.context = min(circumstances.context, self._context)
        self._check_oom_kills()
        found = [judge_response(each.request, each.response, each.expected, circumstances) for each in player.exchanges]
        events = list(player.events())
        recoveries = [event for event in events if event["ev"] == "recovered"]
        ours = {event["node"] for device in self._ours for event in device.node.events() if event["ev"] == "listening"}
        for each in recoveries:
            # Without a loss, the room has moved layers by itself, at a moment that only the events tell.
            met = (
                circumstances
                if circumstances.losses
                else replace(circumstances, was_prefilling=was_in_prefill(each, events))
            )
            found.append(judge_recovery(each, self._history.cache, met, each["to"] in ours))
        errors = sum(bool(each.response.error) for each in player.exchanges)
        self._note(f"{len(player.exchanges)} requests, {errors} errors, {len(recoveries)} failovers")
        for violation in dict.fromkeys(found):
            self._report(violation)

    def _check_diagnosis(self, struck):
        """Check that `doctor` reports the disturbances that still last."""
        for kind, device in struck:
            if kind == "full disk":
                self._expect("doctor", partial(checks.unreported, device, "is full", "its full disk"))
            elif kind in ("kill", "power cut"):
                self._expect("doctor", partial(checks.unreported_gap, self._home))

    def _check_oom_kills(self):
        for device in self._home.devices:
            if kills := device.limits.kills - self._oom_kills[device]:
                self._oom_kills[device] += kills
                self._disturbances += ["OOM kill"] * kills
                if device not in self._ours:
                    self._note(f"OOM kill on the released neighbour, {device.name}")
                    continue
                self._report(Violation("OOM kill", f"{kills} on {device.name}, which has {device.memory_mb} MB"))
                if silence := checks.unreported(device, "out of memory", "the OOM kill"):
                    self._report(Violation("doctor", silence))

    def _heal(self):
        self._require("healing", partial(checks.unhealed, self._home))
        self._require("release", partial(checks.busy, self._home))
        if self._has_release_taken_over():
            self._note("the released neighbour has given up context for a lost node's layers")
        elif self._models == {CHAT}:
            self._expect("healing", partial(checks.lost_context, self._home, self._context))
        if checks.lacks_released_spare(self._home):
            self._note("the released neighbour holds only other models, and so keeps no spare")
        self._context = min(until(partial(checks.context_of, each), "a context") for each in self._ours)
        hive = checks.hive_of(self._ours[0])
        contexts = f"a context of {self._context}, of which {hive.get('context_after_failure')} survive a failure"
        self._note(f"healthy with the stages {hive['stages']} and {contexts}")
        for device in self._ours:
            for warning in checks.head_warnings(device):
                self._note(f"the draft head of {device.name}: {warning}")

    def _has_release_taken_over(self):
        return any(checks.has_taken_over(device) for device in self._home.devices if device not in self._ours)

    def _shut_down(self, at_start):
        self._disturbances = []
        for model in sorted(self._models):
            self._command("stop", model, "--room")
        for device in self._ours:
            self._expect("release", partial(checks.kept_without_models, device, at_start[device]))
            self._home.room.stop(device.name)
        for device in self._ours:
            self._expect("release", partial(checks.kept_after_exit, device))

    def _command(self, *arguments):
        done = self._ours[0].meshd(*arguments)
        self._insist("command", done.returncode and f"`meshd {' '.join(arguments)}` failed: {done.stderr[-500:]}")

    def _expect(self, invariant, problem):
        """Report a problem that does not pass."""
        if detail := checks.eventually(problem):
            self._report(Violation(invariant, detail))

    def _require(self, invariant, problem):
        """End the history if a problem does not pass."""
        self._insist(invariant, checks.eventually(problem, partial(checks.loads, self._home)))

    def _insist(self, invariant, detail):
        """End the history if there is a ``detail`` to report."""
        if detail:
            self._report(Violation(invariant, detail))
            raise _Broken

    def _report(self, violation):
        if violation is not None:
            self._outcome.violations.append(violation)
            self._note(f"VIOLATION: {violation}")

    def _note(self, text):
        self._outcome.trace.append(f"{time.monotonic() - self._began:5.0f} s  {text}")
        print(self._outcome.trace[-1], flush=True)
