"""A node of fakes that sees pictures."""

import base64
import re
import struct
from dataclasses import replace

from meshd.errors import CallerError
from meshd.inference.images import FIRST_IMAGE_TOKEN_ID, Picture, PictureLayout, PictureSpan
from tests.api.rig import SPEC, Rig, client
from tests.fakes.chain import FakeChain
from tests.fakes.text import EOS, ByteText

HI, SO = {"role": "user", "content": "Hi"}, {"role": "assistant", "content": "So."}
CAT = base64.b64encode(b"cat\xfb\xff").decode()
URL = f"data:image/png;base64,{CAT}"
ANTHROPIC = {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": CAT}}


class Eyes:
    """Spells a picture as a row for each of its bytes, in brackets."""

    sees = True

    def __init__(self):
        self.encoded = []

    async def describe(self, tenant, data):
        if data.startswith(b"bad"):
            raise CallerError("the picture is damaged")
        layout = PictureLayout((*b"[", *bytes(len(data)), *b"]"), (PictureSpan(1, len(data)),))
        return Picture("p", tenant, data[:9].hex(), data, layout)

    async def rows(self, picture):
        self.encoded.append(picture.data)
        return struct.pack(f"<{len(picture.data)}f", *picture.data)


class Spelling(ByteText):
    async def chat(self, messages, variables=None, *, verbatim=None, **options):
        text, words = bytes(await super().chat(messages, variables, **options)).decode(), verbatim or {}
        parts = re.split(f"({'|'.join(words) or '(?!)'})", text)
        return [token for each in parts for token in words.get(each) or each.encode()]


def seeing():
    return Rig(FakeChain((*b"ok", EOS)), Spelling(), replace(SPEC, context=1000), vision=Eyes())


def asked(path, body, rig):
    """The answer, and the prompt with each row of a picture as the byte that it was made of."""
    with client(rig) as http:
        answer = http.post(path, json={"model": "tiny", "stream": False, **body})
    if not rig.chain.requests:
        return answer, None
    request = rig.chain.requests[-1]
    rows = struct.iter_unpack("<f", request.pictures.rows(0, len(request.prompt)))
    return answer, bytes(int(next(rows)[0]) if token >= FIRST_IMAGE_TOKEN_ID else token for token in request.prompt)


def user(*parts):
    return {"role": "user", "content": list(parts)}
