"""SmolVLM's greedy answers about ten drawings against ``llama-server``'s.

``LLAMA_BIN`` is the folder of an unpacked archive of llama.cpp. ``PICTURES_MODEL`` is a GGUF with one ``mmproj`` file beside it.
SmolVLM cuts a picture into up to 17 tiles of seconds each. ``PICTURES_EDGE`` (512) is the size to which both programs scale a
picture, which gives two tiles; the model's own is 2048. ``PICTURES_NUMBERS`` (0 to 9) chooses the drawings.

Where the tokens part, ``margin`` is the distance between the log probabilities of the server's two likeliest tokens.
"""

import os
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gguf
import httpx
from PIL import Image, ImageDraw

from benchmarks import Recorder
from benchmarks.rigs import llama_server
from benchmarks.rigs.gguf_file import pulled
from meshd.cli.local_room import LocalRoom
from tests.chain.vision.tiny import part, saved
from tests.rooms import streamed

EDGE = int(os.environ.get("PICTURES_EDGE", "512"))
NUMBERS = [int(number) for number in os.environ.get("PICTURES_NUMBERS", "0,1,2,3,4,5,6,7,8,9").split(",")]
TOKENS = 24
COLOURS = ("red", "blue", "green", "orange", "purple")
WORDS = ("STOP", "Hello", "42", "EXIT", "mesh")


def run():
    if not llama_server.FOLDER or "PICTURES_MODEL" not in os.environ:
        raise RuntimeError("LLAMA_BIN must name the folder of llama-server, and PICTURES_MODEL a GGUF")
    os.environ["LLAMA_CPP_LIB_PATH"] = llama_server.FOLDER
    with tempfile.TemporaryDirectory() as scratch:
        file, projector = _scaled(Path(os.environ["PICTURES_MODEL"]), Path(scratch))
        model = pulled(file)
        flags = "--mmproj", projector, "-t", "1", "-c", "4096", "-fa", "on"
        with (
            LocalRoom(model.name, store=model.path.parent, common=["--threads", "1"]) as room,
            llama_server.llama_server(file, *flags) as url,
        ):
            room.add("n1", "--layers", str(model.spec.whole))
            room.wait(timeout_s=600)
            recorder = Recorder("pictures")
            for number in NUMBERS:
                recorder.row(picture=number, **_compare(room, url, drawn(number)))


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


def _compare(room, url, image):
    messages = [{"role": "user", "content": [part(saved(image)), {"type": "text", "text": "Describe this picture."}]}]
    body = {"messages": messages, "max_tokens": TOKENS, "temperature": 0, "logprobs": True, "top_logprobs": 2}
    with room.client(timeout_s=600) as client, ThreadPoolExecutor(1) as pool:
        asked = pool.submit(httpx.post, f"{url}/v1/chat/completions", json=body, timeout=600, trust_env=False)
        ours = streamed(client, prompt=None, messages=messages, max_tokens=TOKENS)
    theirs = asked.result().raise_for_status().json()
    steps = theirs["choices"][0]["logprobs"]["content"]
    found = {
        "same_prompt_length": theirs["usage"]["prompt_tokens"] == ours.final["usage"]["prompt_tokens"],
        "text": ours.text,
    }
    for at, (step, token) in enumerate(zip(steps, ours.tokens, strict=False)):
        if step["id"] != token:
            best, second = step["top_logprobs"]
            return found | {"parts_at": at, "margin": best["logprob"] - second["logprob"]}
    return found | {"parts_at": None}
