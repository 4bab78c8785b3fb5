"""How a picture gets from each dialect into the prompt, over a node of fakes."""

import base64
from dataclasses import replace
from urllib.parse import quote

import pytest

from meshd.api.http.message import Response
from tests.api.dialects.conversations import CALLED, CHAT, ITEM, MESSAGES, OLLAMA, RESPONSES, USED, result
from tests.api.rig import TWO, member
from tests.chain.vision.seeing_node import ANTHROPIC, CAT, HI, SO, URL, asked, seeing, user
from tests.fakes.chain import N1, N2

OPENAI = {"type": "image_url", "image_url": {"url": URL}}
INPUT = {"type": "input_image", "image_url": URL}
WHAT = {"type": "text", "text": "What?"}


QUESTIONS = [
    (CHAT, {"messages": [user(OPENAI, WHAT)]}, "messages[0].content[0]"),
    ("/chain", {"messages": [user(OPENAI, WHAT)]}, "messages[0].content[0]"),
    (CHAT, {"messages": [HI, SO, user(OPENAI, WHAT)]}, "messages[2].content[0]"),
    (RESPONSES, {"instructions": "Be.", "input": [user(INPUT, {**WHAT, "type": "input_text"})]}, "input[0].content[0]"),
    (MESSAGES, {"system": "Be.", "messages": [user(ANTHROPIC, WHAT)]}, "messages[0].content[0]"),
    (OLLAMA, {"messages": [{"role": "user", "content": "What?", "images": [CAT]}]}, "messages[0].images[0]"),
    ("/api/generate", {"prompt": "What?", "images": [CAT]}, "images[0]"),
]


@pytest.mark.parametrize(("path", "body", "param"), QUESTIONS)
def test_a_picture_reaches_the_prompt_or_is_refused_by_a_model_without_eyes(path, body, param):
    answer, prompt = asked(path, body, seeing())
    assert answer.status_code == 200
    assert "x-mesh-ignored" not in answer.headers
    assert prompt.endswith(b"user: [cat\xfb\xff]What?\nassistant: ")
    refused, _ = asked(path, body, replace(seeing(), vision=None))
    assert refused.status_code == 400
    assert f"{param}: this model reads only text" in refused.text


@pytest.mark.parametrize(
    ("path", "turns"),
    [
        (CHAT, [CALLED, {"role": "tool", "tool_call_id": "a", "content": [OPENAI]}]),
        (CHAT, [CALLED, {"role": "tool", "tool_call_id": "a", "content": "See:"}, user(OPENAI)]),
        (MESSAGES, [USED, result(ANTHROPIC)]),
        (RESPONSES, [ITEM, {**ITEM, "type": "function_call_output", "output": [INPUT]}]),
        (OLLAMA, [SO, {"role": "tool", "images": [CAT]}]),
    ],
)
def test_the_picture_of_a_tool_is_seen_or_becomes_a_note(path, turns):
    body = {"input" if path == RESPONSES else "messages": [HI, *turns]}
    assert b"[cat\xfb\xff]" in asked(path, body, seeing())[1]
    assert b"left out: this model reads only text]" in asked(path, body, replace(seeing(), vision=None))[1]


def linked(url):
    return {"type": "image_url", "image_url": url}


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("http://127.0.0.1:9/cat.png", "fetches no URL"),
        ("file:///cat.png", "fetches no URL"),
        (None, "send the image itself"),
        ("data:image/png;base64,é!", "not in base64"),
        (base64.b64encode(b"bad").decode(), "is damaged"),
    ],
)
def test_a_picture_that_cannot_be_had_is_an_error_in_a_question_and_a_note_in_a_result(url, why):
    refused, _ = asked(CHAT, {"messages": [user(linked(url))]}, seeing())
    assert (refused.status_code, refused.json()["error"]["param"]) == (400, "messages[0].content[0]")
    assert why in refused.text
    answer, prompt = asked(CHAT, {"messages": [HI, CALLED, {"role": "tool", "content": [linked(url)]}]}, seeing())
    assert answer.headers["x-mesh-ignored"] == "content.image_url"
    assert why.encode() in prompt


@pytest.mark.parametrize(
    "url",
    [
        *(
            CAT.rstrip("="),
            CAT.replace("/", "_"),
            f"{CAT[:3]}\r\n{CAT[3:]}\n",
            f"\n {URL}",
            f"data:image/png;base64,{URL}",
        ),
        *(f"data:{kind}base64,{CAT}" for kind in ("", ";", "image/png; ", "image/png;name=a b.png;")),
        f"DATA:image/png;BASE64, {quote(CAT, safe='')}",
    ],
)
@pytest.mark.parametrize("piece_chars", [1, 100])
def test_base64_is_read_in_its_usual_spellings(url, piece_chars, monkeypatch):
    monkeypatch.setattr("meshd.api.attachments.files._DECODE_CHUNK_CHARS", piece_chars)
    assert b"[cat\xfb\xff]" in asked(CHAT, {"messages": [user(linked(url))]}, seeing())[1]


def test_a_picture_is_encoded_once_and_only_if_the_prompt_is_run():
    rig, dog = seeing(), linked(base64.b64encode(b"dog").decode())
    assert b"[dog][cat\xfb\xff][dog]" in asked(CHAT, {"messages": [user(dog, OPENAI, dog)]}, rig)[1]
    assert rig.vision.encoded == [b"dog", b"cat\xfb\xff"]
    rig = seeing()
    assert asked("/tokenize", {"messages": [user(dog)]}, rig)[0].json()["count"] == len("user: [dog]\nassistant: ")
    too_long = user(dog, {"type": "text", "text": "a" * 1000})
    assert asked(CHAT, {"messages": [too_long]}, rig)[0].json()["error"]["code"] == "context_length_exceeded"
    assert rig.vision.encoded == []


@pytest.mark.parametrize("sees", [True, False])
def test_only_a_model_that_sees_says_so_and_takes_the_body_of_a_large_photo(sees):
    rig = seeing() if sees else replace(seeing(), vision=None)
    assert ("vision" in asked("/api/show", {}, rig)[0].json()["capabilities"]) == sees
    photo = linked(base64.b64encode(b"bad" + bytes(7 << 20)).decode())
    assert asked(CHAT, {"messages": [user(photo)]}, rig)[0].status_code == (400 if sees else 413)


def test_a_node_takes_a_large_photo_for_a_model_that_only_another_node_serves():
    passed = []

    async def pass_on(request, _writer, **_how):
        passed.append(request.body)
        return Response(200, b"{}")

    other = member(N2, "n2", (0, 30), digest="d2", model="eyes", projector="ab")
    rig = replace(seeing(), vision=None, directory=TWO.replace([TWO.get(N1), other]), pass_on=pass_on)
    assert "vision" in asked("/api/show", {"model": "eyes"}, rig)[0].json()["capabilities"]
    photo = linked(base64.b64encode(bytes(7 << 20)).decode())
    assert asked(CHAT, {"model": "eyes", "messages": [user(photo)]}, rig)[0].status_code == 200
    assert len(passed[0]) > 9 << 20
