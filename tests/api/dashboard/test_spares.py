"""What the page says of a room that has spares in place of replicas."""

import pytest

from meshd.cli.local_room import LocalRoom
from tests.api.dashboard.browser import chromium
from tests.api.dashboard.steps import ANSWER, ask, configure, room_is, shows
from tests.rooms import FLAGS, MODEL, PATIENCE_S

pytestmark = [pytest.mark.browser, pytest.mark.daemon, pytest.mark.skipif(not chromium(), reason="no Chromium")]


def test_the_page_says_what_a_death_would_cost_and_when_a_chat_runs_from_a_disk(browser):
    with LocalRoom(MODEL, common=FLAGS) as room:
        entry = room.add("n1", "--layers", "0..15", "--spare-disk-mb", "auto")
        room.add("n2", "--layers", "15..30", "--spare-disk-mb", "0")
        room.wait(timeout_s=PATIENCE_S)
        page = browser.page(entry.url)
        room_is(page, "ready")
        page.click("#devices-open")
        shows(page, ".device:last-child", "about 4 times slower")
        assert "requests fail" in page.text(".device:first-child")
        page.press("Escape")

        configure(page, max_tokens=4)
        room.freeze("n2")
        ask(page, "Who is there?")
        assert "from its disk" in page.text(f"{ANSWER} .remarks")
        shows(page, "body", "Layers 15..30 run from a disk.")
        shows(page, "#event-list", "is dead")
        ask(page, "And now?")
        assert page.text(f"{ANSWER} .remarks") == "n1 runs layers from its disk, which is slower."
        page.close()
