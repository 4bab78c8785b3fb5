"""Conversations with tool calls, in each dialect."""

from dataclasses import replace

from tests.api.dialects.entry import call, saying
from tests.api.rig import SPEC, Rig, client
from tests.fakes.chain import FakeChain
from tests.fakes.text import EOS, ByteText

CHAT, MESSAGES, RESPONSES, OLLAMA = "/v1/chat/completions", "/v1/messages", "/v1/responses", "/api/chat"
CALLED = {"role": "assistant", "tool_calls": [call("a", {})]}
USED = {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "weather", "input": {}}]}
ITEM = {"type": "function_call", "call_id": "a", "name": "weather", "arguments": "{}"}


class Recording(ByteText):
    """Remembers how it was asked."""

    async def chat(self, messages, *more, **options):
        self.messages = messages
        return await super().chat(messages, *more, **options)

    async def encode(self, text, *, special=False, limit=None):
        self.special = special
        return await super().encode(text, special=special, limit=limit)

    async def infill(self, prefix, suffix, **_):
        return list(f"{prefix}_{suffix}".encode())


def recording(said="ok", context=4000, facts=None):
    text = Recording(facts)
    return text, Rig(FakeChain((*said.encode(), EOS)), text, replace(SPEC, context=context))


def asked(path, body, rig=None):
    """The answer, and the prompt if there was one."""
    rig = rig or saying("ok")
    with client(rig) as http:
        answer = http.post(path, json={"model": "tiny", "stream": False, **body})
    return answer, bytes(rig.chain.requests[-1].prompt).decode() if rig.chain.requests else None


def result(*blocks):
    return {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": list(blocks)}]}
