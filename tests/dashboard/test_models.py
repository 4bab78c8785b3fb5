"""A real node with two models and memory for one: the picker, a picture for each, and loading on demand."""

import pytest

from meshd.cli.local_room import LocalRoom
from tests.dashboard.steps import ANSWER, answer, configure, room_is, send, shows
from tests.rooms import until

pytestmark = [pytest.mark.browser, pytest.mark.daemon, pytest.mark.soak]


def test_a_question_waits_for_the_chosen_model_to_load(browser):
    with LocalRoom("hash:5", common=("--capacity-mb", "900", "--preset", "test")) as room:
        page_url = room.add("n1").url
        room.wait()
        with room.client() as client:
            client.post("/admin/load", {"model": "hash:6"})
            page = browser.page(page_url)
            shows(page, "#model", "hash:6 (not loaded)")
            assert page.text("#nodes .layers") == "layers 0..5"

            configure(page, temperature=0, max_tokens=8)
            page.tab_to("#model")
            page.press("ArrowDown")
            room_is(page, "idle")
            assert page.text("#nodes") == "Layers 0..6 load when you ask"
            send(page, "hello")
            shows(page, ANSWER, "waiting for the model")
            client.post("/admin/unload", {"model": "hash:5"})
            assert answer(page)
            assert page.text(f"{ANSWER} h2") == "hash:6"
            shows(page, "#nodes [data-hop=true]", "layers 0..6")

            client.post("/admin/unload", {"model": "hash:6"})
            room_is(page, "empty")
            page.close()


def test_a_model_is_added_to_the_room_and_removed_again(browser):
    with LocalRoom("", common=("--preset", "test", "--offline")) as room:
        url = room.add("n1", "--capacity-mb", "900").url
        room.add("n2", "--capacity-mb", "50")
        until(lambda: '"join"' in room.nodes["n1"].log.read_text(), "they have met")
        page = browser.page(url)
        room_is(page, "empty")
        page.activate("#notice .button")

        def add(name):
            page.tab_to("#add-model-form input")
            page.type("#add-model-form input", name)
            page.press("Enter")

        add("../x")
        shows(page, "#add-model-why", "not a model name")
        add("org/absent")
        shows(page, "#add-model-list", "forbids the hub")
        page.activate("[aria-label='Remove org/absent']")
        add("hash:5")
        shows(page, "#add-model-list", "Ready, 1 replica")
        shows(page, "#add-model-list", "n2 takes no part: its 50 MB hold no layer")
        assert page.violations() == []
        room_is(page, "ready")
        page.activate("[aria-label='Remove hash:5']")
        room_is(page, "empty")
        assert page.text("#add-model-list") == ""
        page.close()
