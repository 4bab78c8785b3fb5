"""Real nodes: the picker and loading on demand, and running a room with no terminal."""

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.links.identity import mesh_key
from meshd.models.storage.store import ModelStore
from tests.api.attachments.pdfs import pdf
from tests.api.dashboard.steps import (
    ANSWER,
    answer,
    ask,
    configure,
    confirming,
    in_sidebar,
    room_is,
    route,
    send,
    shows,
)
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


def add(page, name):
    page.js("document.querySelector('#model-words').select()")
    page.type("#model-words", name)
    shows(page, "#model-hits", name)
    page.activate(f"[aria-label='Add {name}']")


def test_a_model_for_two_devices_is_added_reads_a_pdf_and_is_removed(browser, tmp_path):
    (tmp_path / "note.pdf").write_bytes(pdf("The key is under the mat."))
    with LocalRoom("", common=("--preset", "test", "--offline")) as room:
        for name, capacity in (("n1", "300"), ("n2", "300"), ("n3", "5")):
            room.add(name, "--capacity-mb", capacity)
        until(lambda: '"join"' in room.nodes["n1"].log.read_text(), "they have met")
        page = browser.page(room.nodes["n1"].url)
        shows(page, "#room-words", "3 devices")
        room_is(page, "empty")
        page.activate("#notice .button")
        shows(page, "#model-hits", "Fits across 2 devices")

        add(page, "../x")
        shows(page, "#models-why", "not a model name")
        add(page, "org/absent")
        shows(page, "#model-list", "forbids the hub")
        page.activate("[aria-label='Remove org/absent']")
        add(page, "hash:30,layer_mb=10")
        shows(page, "#model-list", "Ready, no replica")
        shows(page, "#model-list", "n3 does not serve it: its 5 MB hold no layer")
        assert page.violations() == []
        page.press("Escape")

        room_is(page, "ready")
        configure(page, temperature=0, max_tokens=8)
        page.choose("#chat-file-input", tmp_path / "note.pdf")
        said = ask(page, "Where?")
        assert sorted(route(page)) == ["n1", "n2"]
        content = '<document name="note.pdf">\nThe key is under the mat.\n</document>\n\nWhere?'
        with room.client() as client:
            asked = {"messages": [{"role": "user", "content": content}], "temperature": 0, "max_tokens": 8}
            expected = client.post("/v1/chat/completions", asked)["choices"][0]["message"]["content"]
        assert said
        assert (
            page.js("JSON.parse(localStorage['meshd.chat.' + JSON.parse(localStorage['meshd.open'])]).turns[0].answer")
            == expected
        )

        in_sidebar(page, "#models-open")
        shows(page, "#model-list", "Remove")
        page.activate("[aria-label='Remove hash:30']")
        room_is(page, "empty")
        page.until("!document.querySelector('#model-list li')")
        shows(page, "#model-note", "The room has 484 MB")
        page.close()


class KeyedRoom(LocalRoom):
    ring = mesh_key.KeyRing((mesh_key.MeshKey.generate(),))

    def _make_home(self, node):
        mesh_key.save(node.home / "mesh.key", self.ring)


def test_devices_are_drained_restarted_and_removed_from_another_ones_page(browser):
    with KeyedRoom("hash:5", common=("--preset", "test")) as room:
        n1, n2, n3, n4 = (room.add(f"n{number}") for number in range(1, 5))
        room.wait(nodes=4, replicas=2)
        page = browser.page(n1.url)
        room_is(page, "ready")
        confirming(page)
        in_sidebar(page, "#devices-open")

        def order(label, said):
            page.until(f"document.querySelector(`[aria-label='{label}']`)")
            page.activate(f"[aria-label='{label}']")
            shows(page, "#devices-said", said)

        order("Drain n2", "n2 is moving its requests to other devices")
        shows(page, "#device-list li:nth-child(2)", "drained")
        order("Resume n2", "n2 accepts requests again")
        order("Restart n2", "n2 is restarting")
        until(lambda: sum(event["ev"] == "listening" for event in n2.events()) == 2, "n2 runs again")

        order("Remove n3", "n3 is leaving the room")
        assert n3.process.wait(30) == 2  # no supervisor starts it again
        assert "removed this device" in n3.log.read_text()
        assert not {"mesh.key", "peers"} & {file.name for file in n3.home.iterdir()}

        shows(page, "#device-list li:nth-child(2)", "online")
        room.kill("n4")
        shows(page, "#device-list li:nth-child(4)", "offline")
        order("Remove n4", "n4 is blocked")
        shows(page, "#device-list li:nth-child(4)", "removed")
        gone = n4.events()[0]["node"]
        assert [(each.home / "blocked").read_text() for each in (n1, n2)] == [f"{gone}\n"] * 2
        page.close()


def test_an_unfinished_download_is_shown_and_deleted(browser, tmp_path):
    store = ModelStore(tmp_path / "models")
    with store.downloads.running("key", "org/name") as folder:
        (folder / "model.safetensors.part").write_bytes(bytes(3 << 20))
    with LocalRoom("", common=("--preset", "test", "--offline", "--models-dir", str(store.root))) as room:
        node = room.add("n1")
        until(lambda: "listen" in node.log.read_text(), "it listens")
        page = browser.page(node.url)
        room_is(page, "empty")
        page.activate("#notice .button")
        shows(page, "#model-hits", "3 MB · Unfinished download")
        confirming(page)
        page.activate("[aria-label='Delete the unfinished download of org/name']")
        until(lambda: "Unfinished" not in page.text("#model-hits"), "it is gone")
        assert not folder.exists()
        page.close()
