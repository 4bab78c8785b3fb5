"""The Models and Devices dialogs over a node of fakes."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from meshd.api.app import Route
from meshd.api.http.guards import Access, ApiKey, Guards, Right
from meshd.api.http.message import json_response
from meshd.directory import Directory
from meshd.status.documents import PlacementRow
from meshd.vocabulary import Health
from tests.api.admin.nodes import TwoNodes, searching
from tests.api.dashboard.browser import until
from tests.api.dashboard.steps import confirming, room_is, shows
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1, N2

pytestmark = pytest.mark.browser


def test_a_search_says_what_fits_and_a_model_that_does_not_is_added_only_on_request(browser, tmp_path):
    loads = []

    async def load(request, _writer):
        loads.append(json.loads(request.body))
        return json_response({"model": "tiny"})

    rig = searching(Rig(routes=[Route("POST", "/admin/load", Right.ADMIN, load)]), tmp_path, "--offline")
    with served(rig) as url:
        page = browser.page(url)
        room_is(page, "ready")
        page.click("#models-open")
        shows(page, "#model-hits", "Fits across 2 devices")
        page.type("#model-words", "qwen3")
        page.press("Enter")
        shows(page, "#model-warning", "The hub was not searched: the setting offline forbids it")
        assert "smollm2" not in page.text("#model-hits")
        assert page.text("#model-hits li:has([aria-label='Add qwen3-4b']) .pill") == "Needs one more device"
        confirming(page, agree=False)
        page.click("[aria-label='Add qwen3-4b']")
        assert "short for qwen3-4b" in page.js("asked")
        page.click("[aria-label='Add qwen3-0.6b']")
        assert until(lambda: loads, "a model is added") == [{"model": "qwen3-0.6b", "room": True}]
        page.size(380, 700)
        assert (page.js("models.scrollWidth === models.clientWidth"), page.violations()) == (True, [])
        page.close()


def test_a_device_is_drained_after_a_confirmation_and_an_old_one_says_why_not(browser, tmp_path):
    nodes = TwoNodes(tmp_path)
    with served(nodes.rig) as url:
        page = browser.page(url, width=380, dark=True)
        room_is(page, "ready")
        page.click("#devices-open")
        shows(page, "#device-list", "Drain")
        facts = page.text(".device:has([aria-label='Drain n2'])")
        assert all(
            each in facts for each in ("15..30 of 30", "0.50 ms per layer", "meshd 0.2.0", "1000 MB for the room")
        )
        confirming(page, agree=False)
        page.click("[aria-label='Restart n2']")
        assert "tiny cannot answer" in page.js("asked")
        confirming(page)
        page.click("[aria-label='Drain n2']")
        shows(page, "#devices-said", "n2 is moving its requests to other devices")
        page.click("[aria-label='Restart older']")
        shows(page, "#devices-said", "older runs an older meshd (0.1.0)")
        assert (nodes.done, page.violations()) == (["drain n2"], [])
        page.close()


def test_a_device_that_is_too_busy_has_another_colour_than_a_ready_one(browser):
    busy = replace(member(N2, "n2", (15, 30)), health=Health(jammed=True))
    with served(Rig(directory=Directory(N1).replace([member(N1, "n1", (0, 15)), busy]))) as url:
        page = browser.page(url)
        shows(page, ".node[data-trouble=true] .facts", "overloaded")
        colours = page.js("[...document.querySelectorAll('.node .facts')].map((each) => getComputedStyle(each).color)")
        assert len(set(colours)) == 2
        page.close()


def test_a_device_that_steps_back_and_a_models_typed_name_are_shown(browser):
    busy = replace(member(N2, "n2", (15, 30)), health=Health(jammed=True, yielding=True))
    rig = Rig(directory=Directory(N1).replace([member(N1, "n1", (0, 15)), busy]))
    rig.on_demand = Mock(rows=list, ready_in_s=dict, shown_names=lambda names: dict.fromkeys(names, "short"))
    with served(rig) as url:
        page = browser.page(url)
        room_is(page, "ready")
        assert [page.text(each) for each in ("#model-name", ".node[data-state=yielding] .facts")] == [
            "short",
            "yielding",
        ]
        page.click("#devices-open")
        shows(page, "#device-list", "yielding to other programs")
        page.close()


def test_a_room_across_places_shows_the_site_of_each_device(browser):
    far = replace(member(N2, "n2", (15, 30), site=N2), far_ms=40.0, rtt_ms=42.0)
    with served(Rig(directory=Directory(N1).replace([member(N1, "n1", (0, 15), site=N1), far]))) as url:
        page = browser.page(url)
        room_is(page, "ready")
        page.click("#devices-open")
        shows(page, ".device:first-child", "n1's, near")
        shows(page, ".device:last-child", "n2's, 42 ms away")
        page.close()


def test_the_device_that_serves_the_page_shows_what_lies_on_its_gpu(browser, monkeypatch):
    rows = [PlacementRow("CUDA0", 700, "layers 0..15 without experts"), PlacementRow("cpu", 900, "experts of 0..15")]
    monkeypatch.setattr("meshd.hosting.reports.views._placement", lambda _engine: rows)
    with served(Rig()) as url:
        page = browser.page(url, width=380)
        room_is(page, "ready")
        page.click("#devices-open")
        shows(page, ".device:first-child", "CUDA0: 700 MB layers 0..15 without experts")
        assert (page.text("#device-list").count("cpu: 900 MB"), page.violations()) == (1, [])
        page.close()


def test_a_key_that_is_no_admins_sees_no_controls(browser):
    with served(Rig(), guards=Guards(Access((ApiKey.of("k" * 20, Right.INFER),), trust_loopback=False))) as url:
        page = browser.page(f"{url}/#key={'k' * 20}")
        room_is(page, "ready")
        for dialog in ("models", "devices"):
            page.click(f"#{dialog}-open")
            shows(page, f"#{dialog}", "cannot make changes")
            assert page.js(f"document.querySelectorAll('#{dialog} li').length")
            assert not page.js(f"document.querySelectorAll('#{dialog} li button').length")
        page.close()
