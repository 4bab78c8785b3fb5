"""A scripted entry behind a node that forwards everything: it shows both directions of a translation."""

import json
from dataclasses import dataclass, field, replace

from meshd.api.http import sse
from meshd.api.http.message import json_response
from tests.api.rig import SPEC, Rig
from tests.fakes.chain import FakeChain
from tests.fakes.text import EOS

HI = [{"role": "user", "content": "hi"}]
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]}
FUNCTION = {"type": "function", "function": {"name": "weather", "description": "Look.", "parameters": SCHEMA}}
USAGE = {"prompt_tokens": 9, "completion_tokens": 5, "prompt_tokens_details": {"cached_tokens": 2}}
CITIES = [{"city": "Köln"}, {"city": "Oslo"}]


def call(call_id, arguments, name="weather"):
    function = {"name": name, "arguments": json.dumps(arguments, ensure_ascii=False)}
    return {"id": call_id, "type": "function", "function": function}


TURN = {
    "role": "assistant",
    "reasoning_content": "Hm.",
    "content": "Wait.",
    "tool_calls": [call("a", CITIES[0]), call("b", CITIES[1])],
}
RESULTS = [{"role": "tool", "tool_call_id": call_id, "content": "rain"} for call_id in "ab"]


def saying(text, **more):
    """A node that answers by itself."""
    return Rig(FakeChain((*text.encode(), EOS), **more), spec=replace(SPEC, context=4000))


@dataclass
class Entry:
    """Answers with ``turn``. A stream arrives byte by byte, with a keep-alive before each chunk."""

    turn: dict = field(default_factory=lambda: TURN)
    end: dict = field(default_factory=lambda: {"finish_reason": "tool_calls"})
    body: dict = field(default_factory=dict)

    def rig(self):
        return Rig(text=None, pass_on=self)

    async def __call__(self, request, writer, **_):
        assert request.path == "/v1/chat/completions"
        self.body = json.loads(request.body)
        if not self.body.get("stream"):
            return json_response({"choices": [{"message": self.turn, **self.end}], "usage": USAGE})
        await writer.start(200, sse.SSE_HEADERS)
        for byte in self.stream():
            await writer.send(bytes([byte]))
        return None

    def stream(self):
        deltas = [{name: char} for name in ("reasoning_content", "content") for char in self.turn.get(name, "")]
        for index, each in enumerate(self.turn.get("tool_calls", ())):
            pieces = [each | {"function": {"name": each["function"]["name"], "arguments": ""}}]
            pieces += [{"function": {"arguments": char}} for char in each["function"]["arguments"]]
            deltas += [{"tool_calls": [{"index": index, **piece}]} for piece in pieces]
        chunks = [*({"choices": [{"delta": delta}]} for delta in deltas), {"choices": [self.end]}, {"usage": USAGE}]
        return b"".join(sse.KEEP_ALIVE + sse.frame(chunk) for chunk in chunks) + sse.DONE
