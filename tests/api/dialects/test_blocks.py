"""What a block holds reaches the model, whatever it is called, and a flaw in a history refuses nothing."""

import base64
import json

import pytest

from meshd.api.attachments import pdf_service
from tests.api.attachments.pdfs import pdf
from tests.api.dialects.conversations import CALLED, CHAT, ITEM, MESSAGES, OLLAMA, RESPONSES, USED, asked, result
from tests.api.dialects.entry import HI, saying
from tests.api.rig import client
from tests.chain.vision import seeing_node as pictures
from tests.chain.vision.seeing_node import CAT, SO, URL, seeing, user

CODE = "The gate code is 5823."
TEXT = {"type": "text", "text": CODE}
PATHS = [CHAT, MESSAGES, RESPONSES, OLLAMA]


def b64(data):
    return base64.b64encode(data).decode()


def talk(path, *turns, **more):
    return {"input" if path == RESPONSES else "messages": list(turns), **more}


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    "block",
    [
        {"type": "document", "source": {"type": "text", "media_type": "text/plain", "data": CODE}},
        {"type": "document", "source": {"type": "content", "content": [TEXT]}, "citations": {"enabled": True}},
        {"type": "search_result", "source": "https://example.org", "title": "Gate", "content": [TEXT]},
        {"type": "resource", "resource": {"uri": "file:///gate.txt", "text": CODE}},
        {"type": "resource", "resource": {"mimeType": "text/plain", "blob": b64(CODE.encode("utf-16"))}},
        {"type": "file", "file": {"filename": "a.csv", "file_data": f"data:text/csv;base64,{b64(CODE.encode())}"}},
        {"type": "input_file", "file_data": b64(CODE.encode())},
        {"type": "code_execution_tool_result", "content": {"type": "code_execution_result", "stdout": CODE}},
        {"type": "telegram", "body": CODE},
        {"text": CODE},
        CODE,
    ],
)
def test_text_reaches_the_model_whatever_its_block_is_called(path, block):
    answer, prompt = asked(path, talk(path, user(block)))
    assert (answer.status_code, answer.headers.get("x-mesh-ignored")) == (200, None)
    assert CODE in prompt


def test_a_document_keeps_its_title_and_a_tool_its_json():
    titled = {"type": "document", "title": "Gate", "source": {"type": "text", "data": CODE}}
    assert f"Gate\n\n{CODE}" in asked(MESSAGES, talk(MESSAGES, *HI, USED, result(titled)))[1]
    assert (
        '{"rain": 3, "sun": 1}'
        in asked(CHAT, talk(CHAT, *HI, CALLED, {"role": "tool", "content": {"rain": 3, "sun": 1}}))[1]
    )


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize(
    "turn",
    [
        {"role": "user", "content": "", "images": [CAT]},
        user({"type": "image", "data": CAT, "mimeType": "image/png"}),
        user({"type": "image", "image": URL}),
        user({"type": "file", "file": {"file_data": URL}}),
        user({"type": "resource", "resource": {"mimeType": "image/png", "blob": CAT}}),
        user({"inlineData": {"mimeType": "image/png", "data": CAT}}),
        user({"type": "document", "source": {"type": "content", "content": [pictures.ANTHROPIC]}}),
    ],
)
def test_a_picture_is_seen_in_every_spelling(path, turn):
    assert b"[cat\xfb\xff]" in pictures.asked(path, talk(path, turn), seeing())[1]
    assert asked(path, talk(path, turn))[0].status_code == 400


@pytest.mark.parametrize("path", [OLLAMA, CHAT])
def test_the_oldest_pictures_of_a_long_history_give_way(path, monkeypatch):
    monkeypatch.setattr("meshd.api.parsing.conversation.MAX_IMAGES", 2)
    turns = [{"role": "user", "content": "See", "images": [b64(b"p%d" % at)]} for at in range(4)]
    answer, prompt = pictures.asked(path, talk(path, *(each for turn in turns for each in (SO, turn))), seeing())
    assert "content.image" in answer.headers["x-mesh-ignored"]
    assert [b"[p%d]" % at in prompt for at in range(4)] == [False, False, True, True]


def test_the_text_of_all_files_is_bounded(monkeypatch):
    monkeypatch.setattr("meshd.api.parsing.conversation.MAX_DOCUMENT_CHARS", 2 * len(CODE))
    file = {"type": "input_file", "file_data": b64(CODE.encode())}
    assert asked(CHAT, talk(CHAT, user(file, file, file)))[0].json()["error"]["code"] == "context_length_exceeded"


@pytest.mark.slow
def test_a_pdf_is_read_once_and_one_without_text_is_refused_or_noted(monkeypatch):
    runs = []
    run_reader = pdf_service._run_reader
    monkeypatch.setattr(pdf_service, "_run_reader", lambda *job: runs.append(job) or run_reader(*job))
    letter = b64(pdf(CODE))
    document = {"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": letter}}
    scan = {"type": "input_file", "file_data": f"data:application/pdf;base64,{b64(pdf(''))}"}
    rig = saying("ok")
    with client(rig) as http:
        for path, block in ((MESSAGES, document), (CHAT, {"type": "file", "file": {"file_data": letter}})):
            http.post(path, json=talk(path, user(block)), timeout=60).raise_for_status()
            assert CODE.encode() in bytes(rig.chain.requests[-1].prompt)
        refused = http.post(RESPONSES, json=talk(RESPONSES, user(scan)), timeout=60)
        noted = http.post(RESPONSES, json=talk(RESPONSES, user(scan), SO, *HI))
    assert (refused.status_code, "as with a scan" in refused.text) == (400, True)
    assert noted.headers["x-mesh-ignored"] == "content.input_file"
    assert b"[input_file left out: the PDF has no text" in bytes(rig.chain.requests[-1].prompt)
    assert len(runs) == 2


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_half_a_surrogate_pair_is_a_replacement_character(path, encoding):
    rig = saying("ok")
    with client(rig) as http:
        body = json.dumps(talk(path, {"role": "user", "content": "\ude00 \\ud83d \U0001f600 cut \ud83d"}))
        http.post(path, content=body.encode(encoding)).raise_for_status()
    assert "\ufffd \\ud83d \U0001f600 cut \ufffd\n" in bytes(rig.chain.requests[0].prompt).decode()


@pytest.mark.parametrize(
    ("path", "turn"),
    [
        *((path, user({"type": "a\r\nb"}, TEXT)) for path in PATHS),
        *((path, user(None, {"type": "text", "text": 5})) for path in PATHS),
        *((path, {"role": "user", "content": None}) for path in PATHS),
        (CHAT, {"role": "assistant", "tool_calls": [{"function": {"name": "get weather!", "arguments": [1]}}]}),
        (OLLAMA, {"role": "assistant", "tool_calls": [{"function": {"name": "", "arguments": "{"}}]}),
        (MESSAGES, {"role": "assistant", "content": [{"type": "tool_use", "name": "<f>", "input": {"a": 10**30}}]}),
        (MESSAGES, user({"type": "thinking", "thinking": "Hm."}, {"type": "tool_result"})),
        (RESPONSES, {**ITEM, "name": "", "call_id": None, "arguments": {}}),
    ],
)
def test_one_flaw_in_a_history_does_not_refuse_all_of_it(path, turn):
    answer, prompt = asked(path, talk(path, *HI, SO, turn, {"role": "user", "content": CODE}))
    assert answer.status_code == 200, answer.text
    assert CODE in prompt
