"""Pictures in the chat, over a node of fakes."""

import io

import pytest
from PIL import Image

from tests.api.dashboard.steps import answer, ask, room_is, send
from tests.api.rig import served
from tests.chain.vision.seeing_node import Eyes, seeing
from tests.chain.vision.tiny import noise, saved

pytestmark = pytest.mark.browser

PASTE = """(() => {
  const clipboardData = new DataTransfer();
  clipboardData.items.add(new File([Uint8Array.from(%s)], "a.png"));
  document.getElementById("chat-text").dispatchEvent(new ClipboardEvent("paste", { clipboardData }));
})()"""


class Measuring(Eyes):
    """Spells a picture as its size."""

    async def describe(self, tenant, data):
        return await super().describe(tenant, b"%dx%d" % Image.open(io.BytesIO(data)).size)


def test_a_photo_and_a_pasted_picture_go_with_the_question_and_stay_in_the_chat(browser, tmp_path):
    rig, exif = seeing(), Image.Exif()
    rig.vision, exif[0x0112] = Measuring(), 6
    (tmp_path / "photo.jpg").write_bytes(saved(noise(size=(3072, 96)), "JPEG", exif=exif))
    with served(rig) as url:
        page = browser.page(url)
        room_is(page, "ready")
        page.choose("#chat-camera-input", tmp_path / "photo.jpg")
        page.until("document.querySelectorAll('#chat-tray img').length === 1")
        for data in (b"no picture", saved(noise(size=(16, 8))), saved(noise(size=(24, 8)))):
            page.js(PASTE % list(data))
        page.until("document.querySelectorAll('#chat-tray img').length === 3")
        assert "cannot read a.png" in page.text("#toast")
        assert page.violations() == []
        page.click("[aria-label='Remove picture 2']")
        send(page, "What?")
        assert answer(page) == "ok"
        assert rig.vision.encoded[:2] == [b"48x1536", b"24x8"]
        page.reload()
        page.until("[...document.querySelectorAll('.turn img')].filter((each) => each.naturalWidth).length === 2")
        room_is(page, "ready")
        assert ask(page, "Why?") == "ok"
        assert len(rig.chain.requests[-1].pictures.tiles) == 2
        page.close()
