"""Conversations with tool calls, in each dialect."""

from tests.api.dialects.entry import call, saying
from tests.api.rig import client

CHAT, MESSAGES, RESPONSES, OLLAMA = "/v1/chat/completions", "/v1/messages", "/v1/responses", "/api/chat"
CALLED = {"role": "assistant", "tool_calls": [call("a", {})]}
USED = {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "weather", "input": {}}]}
ITEM = {"type": "function_call", "call_id": "a", "name": "weather", "arguments": "{}"}


def asked(path, body, rig=None):
    """The answer, and the prompt if there was one."""
    rig = rig or saying("ok")
    with client(rig) as http:
        answer = http.post(path, json={"model": "tiny", "stream": False, **body})
    return answer, bytes(rig.chain.requests[-1].prompt).decode() if rig.chain.requests else None


def result(*blocks):
    return {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "a", "content": list(blocks)}]}
