"""The mode *household*: the histories of `tests/household` in virtual time, judged by the same invariants.

A seed takes seconds instead of minutes, and repeats exactly. The synthetic model takes no real memory, so this mode finds the
faults of failover and election, but not those of a node's memory. It skips the disturbances that need a real machine.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final
from unittest import mock

import trio

from meshd.inference import model_kv
from meshd.models import hash_model
from meshd.planning.spare_memory import SharedKv
from tests.fakes.spill_file import spilling
from tests.household import apps
from tests.household.history import Disturbance, Step, Turn, history_of
from tests.household.invariants import Circumstances, Violation, judge_recovery, judge_response
from tests.household.step import EVENTS
from tests.sim.whole.asking import Attempt, Wish, administer, call
from tests.sim.whole.long_chats import LongScript, advertised
from tests.sim.whole.node import Device
from tests.sim.whole.room import LAYER_MB, LAYERS, Room, ask
from tests.sim.whole.wifi import PATIENCE_S, WifiRoom

CONTEXT: Final = 2048
_SIDE_LAYERS: Final = {"second model": 4, "embeddings": 2}  # Each of these side requests has a model of so many layers.
_SIDE_MODEL_MB: Final = 20
_KV_SCALE: Final = 0.4  # The synthetic model is this much smaller than the household's.
_SHEDDABLE_SHARE: Final = 0.9
_RESPONSE_TOKENS: Final = 40
_BURST_REQUESTS: Final = 6
_DECODED: Final = 12  # A disturbance during decode waits for this many tokens of the first response.
_BETWEEN_STEPS_S: Final = 5.0  # The real household spends about this long on `doctor` and on the expected responses.
_HEALING_S: Final = 180.0
_STATUS_CODES: Final = {"": 200, "context_length_exceeded": 400, "busy": 429, "deadline_exceeded": 504}


class HouseholdRoom(WifiRoom):
    """A room that keeps its nodes' events. Its script judges the responses, and any layers may move."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._flags = (*self._flags, "--room-models")
        self.events: list[Mapping[str, Any]] = []

    def tell(self, name: str, fields: Mapping[str, Any]) -> None:
        Room.tell(self, name, fields)
        self.events.append(fields)

    def judge(self, attempt: Attempt) -> None:
        if attempt.wrong:
            self.fail(f"wish {attempt.wish.number} at {attempt.entry.name}: {attempt.wrong}")

    def report(self, violation: Violation | None) -> None:
        if violation:
            self.fail(str(violation))

    def _stage(self, name: str, fields: Mapping[str, Any]) -> None:
        """Allow a last replica to leave for another model."""


@dataclass
class Exchange:
    """A request, the number of its entry node, and its last attempt."""

    wish: Wish
    entry: int
    attempt: Attempt | None = None

    def violation(self, circumstances: Circumstances) -> Violation | None:
        wish, attempt = self.wish, self.attempt
        request = apps.Request(f"wish {wish.number}", "chain", {}, wish.tokens)
        finish = wish.final["finish_reason"] if wish.final else ""
        response = apps.Response(
            bytes(wish.got).decode(), finish, _STATUS_CODES.get(attempt.error, 503), attempt.message
        )
        return judge_response(request, response, apps.Response(bytes(wish.want).decode(), "length"), circumstances)


@dataclass
class StepState:
    """What has happened so far in one step."""

    circumstances: Circumstances
    exchanges: list[Exchange]
    struck: list[Device] = field(default_factory=list)
    stopped: list[Device] = field(default_factory=list)
    ended: trio.Event = field(default_factory=trio.Event)


class HouseholdScript(LongScript):
    room_class = HouseholdRoom
    room: HouseholdRoom
    is_short_of_memory = False

    async def main(self) -> None:
        """Run with engines that shed weights and spill replicated KV caches, as the real ones do."""

        def with_shedding(**sizes: Any) -> SharedKv:
            own_bytes = sizes["spec"].weight_bytes(sizes["own"]) if sizes["own"] else 0
            return SharedKv(**sizes | {"sheddable_bytes": int(_SHEDDABLE_SHARE * own_bytes)})

        with (
            mock.patch.object(hash_model, "CONTEXT", CONTEXT),
            mock.patch.object(model_kv, "SharedKv", with_shedding),
            spilling(),
        ):
            await super().main()

    async def _play(self) -> None:
        history = history_of(self.seed)
        self.room.note("all", str(history))
        self._chats = defaultdict(list)
        self._listed: set[int] = set()
        capacities = [LAYERS * LAYER_MB // history.shards + int(_KV_SCALE * mb) for mb in history.kv_mb]
        capacities[0] += 2 * _SIDE_MODEL_MB * sum(map(history.uses, _SIDE_LAYERS))
        self._devices = await self.build(tuple(capacities), spares=True)
        await self._heal()
        for number, step in enumerate(history.steps, 1):
            await trio.sleep(_BETWEEN_STEPS_S)
            self.room.note("all", f"step {number}: {step}")
            await self._step(step)

    async def _step(self, step: Step) -> None:
        self.room.events.clear()
        surviving = (await _hive_of(self._devices[0]))["context_after_failure"]
        first, *others = map(self._turn, step.turns)
        late = self._turn(step.late_turn)
        for kind in step.side_requests:
            others += await self._side_exchanges(kind)
        state = StepState(Circumstances(self.context, surviving_context=surviving), [first, *others])
        async with trio.open_nursery() as disturbing:
            for disturbance in step.disturbances:
                disturbing.start_soon(self._disturb, disturbance, state)
            async with trio.open_nursery() as asking:
                for exchange in others:
                    asking.start_soon(self._converse, exchange, state)
                await self._converse(first, state)
                state.exchanges.append(late)
                await self._converse(late, state)
            state.ended.set()
        await self._heal()
        self._judge(state)

    def _judge(self, state: StepState) -> None:
        circumstances = state.circumstances
        circumstances.context = min(circumstances.context, self.context)
        for exchange in state.exchanges:
            self.room.report(exchange.attempt and exchange.violation(circumstances))
        cache = "hybrid" if self.room.is_recurrent else "dense"
        for event in self.room.events:
            if event["ev"] == "recovered" and (violation := judge_recovery(event, cache, circumstances)):
                self.room.fail(f"{violation} (session {event['session'][:8]})")

    # --- requests -----------------------------------------------------------------------------------------------------

    def _wish(self, layers: int, tokens: int, messages: list[dict[str, str]]) -> Wish:
        self._wishes += 1
        chat = [(message["role"], message["content"]) for message in messages]
        more = {"model": f"hash:{layers}"}
        return Wish(self._wishes, "", tokens, layers, PATIENCE_S, more=more, is_patient=True, messages=chat)

    def _turn(self, turn: Turn) -> Exchange:
        messages = apps.continued(self._chats[turn.chat], self.rng, int(turn.share * self.context), self.context)
        wish = self._wish(LAYERS, _RESPONSE_TOKENS, messages)
        self._chats[turn.chat] = [*messages, {"role": "assistant", "content": bytes(wish.want).decode()}]
        return Exchange(wish, turn.entry)

    async def _side_exchanges(self, kind: str) -> list[Exchange]:
        """Return the short requests that stand in for one kind of side request. A side model is listed at its first use."""
        layers = _SIDE_LAYERS.get(kind, LAYERS)
        if layers not in {LAYERS, *self._listed}:
            self._listed.add(layers)
            model = f"hash:{layers},layer_mb={_SIDE_MODEL_MB // layers}"
            await administer(self._devices[0], "load", model=model, room=True)
            await trio.sleep(1.0)
        count, tokens = (_BURST_REQUESTS, 3) if kind == "burst" else (1, _RESPONSE_TOKENS)
        entry = self.rng.randrange(len(self._devices))
        return [Exchange(self._wish(layers, tokens, [apps.user_message(self.rng, 40)]), entry) for _ in range(count)]

    async def _converse(self, exchange: Exchange, state: StepState) -> None:
        """Send a request. An app turns to another node only if its own was stopped, and then resumes its response."""
        for device in (*self._devices[exchange.entry :], *self._devices[: exchange.entry]):
            attempt = await ask(self.room, exchange.wish, device)
            if exchange.wish.final is not None or device not in state.stopped:
                exchange.attempt = attempt
                return

    # --- disturbances -------------------------------------------------------------------------------------------------

    async def _disturb(self, disturbance: Disturbance, state: StepState) -> None:
        while not self._has_occurred(disturbance.trigger, state):
            if state.ended.is_set():
                return
            await trio.sleep(0.05)
        await trio.sleep(self.rng.choice((0.0, 0.1, 0.5)))
        signature = next((event["signature"] for event in self.room.events if event["ev"] == "route"), "")
        untouched = [each for each in self._devices if each not in state.struck]
        on_route = [each for each in untouched if f"{each.name}[" in signature] or untouched
        device = on_route[disturbance.hop % len(on_route)]
        if strike := self._strike_for(device, disturbance.kind):
            if not state.circumstances.losses:
                state.circumstances.replication_lag = device.host.copies.behind
                state.circumstances.was_prefilling = not all(each.wish.got for each in state.exchanges)
            state.circumstances.disturbances.append(disturbance.kind)
            state.struck.append(device)
            self.room.tally["faults"] += 1
            self.room.note(device.name, f"suffers: {disturbance.kind}")
            await strike(device, disturbance, state)

    def _has_occurred(self, trigger: str, state: StepState) -> bool:
        if trigger == "decode":
            return len(state.exchanges[0].wish.got) >= _DECODED
        return any(map(EVENTS[trigger], self.room.events))

    def _strike_for(self, device: Device, kind: str):
        """Return the coroutine function of a disturbance, or None if the simulator lacks it or the device has no engine."""
        strikes = {"kill": self._stop, "power cut": self._stop, "restart": self._stop}
        strikes |= {"freeze": self._pause, "outage": self._pause}
        strikes |= dict.fromkeys(("worker kill", "worker freeze") if device.engine else (), self._strike_engine)
        return strikes.get(kind)

    async def _stop(self, device: Device, disturbance: Disturbance, state: StepState) -> None:
        state.stopped.append(device)
        if disturbance.kind == "restart":
            device.leave()
            await device.gone()
        else:
            await device.kill(power=disturbance.kind == "power cut")
            await state.ended.wait()
        self._start(device)

    async def _pause(self, device: Device, disturbance: Disturbance, _state: StepState) -> None:
        if disturbance.kind == "outage":
            await self.silence(device, disturbance.seconds)
        else:
            device.freeze()
            await trio.sleep(disturbance.seconds)
            device.thaw()

    async def _strike_engine(self, device: Device, disturbance: Disturbance, _state: StepState) -> None:
        await (self.crash_engine if disturbance.kind == "worker kill" else self.freeze_engine)(device)

    # --- healing ------------------------------------------------------------------------------------------------------

    async def _heal(self) -> None:
        """Wait until every layer is in memory, and would survive the loss of any node."""
        await self._settle()
        until = trio.current_time() + _HEALING_S
        while problem := await self._unhealed():
            if trio.current_time() > until:
                self.room.fail(f"healing: {problem}")
            await trio.sleep(1.0)
        self.context = min([await advertised(device) for device in self._devices])
        ranges = [str(each.layers) for each in self._devices]
        self.room.note("all", f"healthy with {ranges} and a context of {self.context}")

    async def _unhealed(self) -> str:
        for device in self._devices:
            hive = await _hive_of(device)
            for key in ("missing", "loading", "not_admitted", "spare_pending"):
                if hive.get(key):
                    return f"{device.name} reports {key} {hive[key]}"
            if any(slowdown is None for _, slowdown in hive["without"]):
                return f"{device.name} knows no spare: {hive['without']}"
        return self.room.unrest()


async def _hive_of(device: Device) -> dict[str, Any]:
    return await call(device, f"/mesh/hive?model=hash:{LAYERS}")
