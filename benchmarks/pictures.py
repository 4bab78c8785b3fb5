"""SmolVLM's answers about ten pictures against ``llama-server``'s, whole and in two stages, and what odd files cost.

``LLAMA_BIN`` is the folder of an unpacked archive of llama.cpp. ``PICTURES_MODEL`` is a GGUF with one ``mmproj`` file beside it.
SmolVLM cuts a picture into up to 17 tiles of seconds each. ``PICTURES_EDGE`` (512) is the size to which both programs scale a
picture, which gives two tiles; the model's own is 2048. ``PICTURES_PARTS`` (tokens,files), ``PICTURES_NUMBERS`` (0 to 9).

Where the tokens part, a second server with smaller batches shows what rounding alone does to the server's own answer.
"""

import os
import shutil
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise, takewhile
from pathlib import Path

import gguf
import httpx
from PIL import Image, ImageDraw

from benchmarks import Recorder, _llama_server
from benchmarks._gguf_file import pulled
from meshd.cli.local_room import LocalRoom
from tests.chain.vision.tiny import bomb, noise, part, saved
from tests.rooms import streamed

EDGE = int(os.environ.get("PICTURES_EDGE", "512"))
NUMBERS = [int(number) for number in os.environ.get("PICTURES_NUMBERS", "0,1,2,3,4,5,6,7,8,9").split(",")]
PARTS = os.environ.get("PICTURES_PARTS", "tokens,files").split(",")
TOKENS, KILLED_TOKENS = 24, 96
COLOURS = ("red", "blue", "green", "orange", "purple")
WORDS = ("STOP", "Hello", "42", "EXIT", "mesh")
ROUTES = {"whole": ["whole"], "stages": ["first", "last"]}


def run():
    if not _llama_server.FOLDER or "PICTURES_MODEL" not in os.environ:
        raise RuntimeError("LLAMA_BIN must name the folder of llama-server, and PICTURES_MODEL a GGUF")
    os.environ["LLAMA_CPP_LIB_PATH"] = _llama_server.FOLDER
    with tempfile.TemporaryDirectory() as scratch:
        file, projector = _scaled(Path(os.environ["PICTURES_MODEL"]), Path(scratch))
        model, row = pulled(file), Recorder("pictures").row
        half, end = model.spec.num_layers // 2, model.spec.num_layers
        with LocalRoom(model.name, store=model.path.parent, common=["--threads", "1"]) as room:
            for name, layers in (("whole", f"0..{end}"), ("first", f"0..{half}"), ("last", f"{half}..{end}")):
                room.add(name, "--layers", layers)
            room.wait(nodes=3, replicas=2, timeout_s=600)
            if "files" in PARTS:
                _files(room, row)
            if "tokens" in PARTS:
                server = partial(_llama_server.llama_server, file, "--mmproj", projector, "-t", "1", "-c", "4096")
                with server("-fa", "on") as url, server("-fa", "on", "-ub", "16") as control:
                    _tokens(room, url, control, row)


def _scaled(source, folder):
    (folder / source.name).symlink_to(source.absolute())
    projector = Path(shutil.copy(next(source.parent.glob("*mmproj*.gguf")), folder))
    reader = gguf.GGUFReader(projector, "r+")
    if field := reader.get_field("clip.vision.preproc_image_size"):
        field.parts[field.data[0]][0] = EDGE
    reader.data.flush()
    return folder / source.name, projector


def drawn(number):
    """A shape or a word."""
    image = Image.new("RGB", (640, 480 - 24 * number), "white")
    pen, colour = ImageDraw.Draw(image), COLOURS[number % 5]
    if number >= 5:
        pen.text((80, 40), WORDS[number % 5], fill=colour, font_size=150)
    elif number:
        pen.regular_polygon((320, 180, 140), 2 + number, fill=colour)
    else:
        pen.circle((320, 240), 150, fill=colour)
    return image


def _question(data):
    return [{"role": "user", "content": [part(data), {"type": "text", "text": "Describe this picture."}]}]


def _chat(url, messages, max_tokens=TOKENS, **more):
    body = {"messages": messages, "max_tokens": max_tokens, "temperature": 0, **more}
    return httpx.post(f"{url}/v1/chat/completions", json=body, timeout=600, trust_env=False)


def _encoded(room):
    return sum(event["ev"] == "picture" for node in room.nodes.values() for event in node.events())


def _steps(answer):
    return answer["choices"][0]["logprobs"]["content"]


def _drift(steps, others):
    """The largest difference of a log probability between two answers, and where their tokens part."""
    same = list(takewhile(lambda pair: pair[0]["id"] == pair[1]["id"], zip(steps, others, strict=False)))
    most = max((abs(one["logprob"] - other["logprob"]) for one, other in same), default=0.0)
    return {"most": round(most, 4), "parts_at": len(same) if len(same) < len(steps) else None}


def _tokens(room, server, control, row):
    answers = []  # the kill needs a long one
    with room.client("whole", timeout_s=600) as client:
        for number in NUMBERS:
            messages = _question(saved(drawn(number)))
            with ThreadPoolExecutor(1) as pool:
                asked = pool.submit(_chat, server, messages, logprobs=True, top_logprobs=2)
                ours = {
                    name: streamed(client, prompt=None, messages=messages, max_tokens=TOKENS, route=route)
                    for name, route in ROUTES.items()
                }
            theirs = asked.result().json()
            steps, whole = _steps(theirs), ours["whole"]
            answers.append((len(whole.tokens), messages))
            other = (
                at for at, (step, token) in enumerate(zip(steps, whole.tokens, strict=False)) if step["id"] != token
            )
            parts_at = next(other, None)
            best = [each["logprob"] for each in steps[parts_at or 0]["top_logprobs"]]
            row(
                picture=number,
                same_prompt_length=theirs["usage"]["prompt_tokens"] == whole.final["usage"]["prompt_tokens"],
                stages_equal_whole=ours["stages"].tokens == whole.tokens,
                parts_at=parts_at,
                margin=None if parts_at is None else best[0] - best[1],  # of the server's two likeliest tokens there
                server_drift=None
                if parts_at is None
                else _drift(steps, _steps(_chat(control, messages, logprobs=True, top_logprobs=2).json())),
                text=whole.text,
            )
        before, later = (
            _encoded(room),
            [{"role": "assistant", "content": whole.text}, {"role": "user", "content": "Why?"}],
        )
        usage = _chat(room.nodes["last"].url, [*messages, *later]).json()["usage"]
        row(what="second turn at another entry", encoded=_encoded(room) - before, usage=usage)
        ask = {"prompt": None, "messages": max(answers, key=lambda each: each[0])[1], "max_tokens": KILLED_TOKENS}
        undisturbed = streamed(client, route=ROUTES["whole"], **ask)
        killed = streamed(client, strike=lambda _: room.kill("first"), after=2, route=ROUTES["stages"], **ask)
        recoveries, encoded = len(killed.final["recoveries"]), _encoded(room) - before
        row(
            what="kill",
            tokens=len(killed.tokens),
            same_tokens=killed.tokens == undisturbed.tokens,
            recoveries=recoveries,
            encoded=encoded,
        )


def _files(room, row):
    """Each file's status and time, and the longest gap in an answer that the same node streams meanwhile."""
    url, photo = room.nodes["whole"].url, Image.effect_noise((8000, 6000), 12)
    photo = Image.blend(noise(size=(80, 64)).resize(photo.size), photo.convert("RGB"), 0.4)
    files = {kind: saved(drawn(1), kind) for kind in ("PNG", "JPEG", "WEBP")}
    files |= {"48 megapixels": saved(photo, "JPEG", quality=90), "cut": files["JPEG"][:3000], "bomb": bomb()}
    story = {"prompt": "1, 2, 3, 4, 5, 6, 7, 8,", "max_tokens": 2000, "temperature": 0, "stream": True}
    for name, data in files.items():
        messages, times = _question(data), []
        with (
            ThreadPoolExecutor(1) as pool,
            httpx.stream("POST", f"{url}/v1/completions", json=story, timeout=600) as stream,
        ):
            lines = stream.raise_for_status().iter_lines()
            next(lines)
            began, asked = time.monotonic(), pool.submit(_chat, url, messages, 1)
            while not asked.done() and next(lines, None) is not None:
                times.append(time.monotonic())
            if not asked.done():
                raise RuntimeError("the other answer ended before the picture's")
        answer = asked.result()
        gap_s = max(b - a for a, b in pairwise([began, *times]))
        why = answer.json().get("error", {}).get("message")
        row(
            file=name,
            mb=len(data) / 1e6,
            status=answer.status_code,
            s=answer.elapsed.total_seconds(),
            gap_s=gap_s,
            why=why,
        )
