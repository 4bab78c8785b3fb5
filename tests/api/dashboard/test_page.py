"""The dashboard over a node of fakes: the key, the fallback, the keyboard, the sizes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import permutations

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.api.http.guards import Access, ApiKey, Guards, Right
from meshd.api.node import ApiNode
from meshd.directory import Directory
from meshd.errors import StageUnavailable
from meshd.hosting.hosted_model import NodeFacts
from meshd.status.documents import CacheMiss, ReadingRow, ReadPrompt
from meshd.status.model import ModelState, ModelStatus
from meshd.vocabulary import LayerRange, Loading
from tests.api.dashboard.browser import Browser, Page
from tests.api.dashboard.steps import ANSWER, answer, ask, configure, room_is, route, send, shows
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1, N2, FakeChain

pytestmark = pytest.mark.browser

KEY = "correct-horse-battery-staple"
GUEST_KEY = "mesh-ask-0123456789abcdef"
NODES = "document.querySelectorAll('.node').length"
WIDTHS = (380, 1400)


@dataclass
class TellingRig(Rig):
    """Emits an event about n2 whenever it is told to drain: the log belongs to the server's thread."""

    told: str = ""

    def node(self) -> ApiNode:
        async def drain() -> None:
            self.log.emit(self.told, node=N2, name="n2")

        return replace(super().node(), drain=drain)

    def tell(self, url: str, event: str) -> None:
        self.told = event
        assert httpx.post(f"{url}/admin/drain").status_code == 200


@pytest.fixture(scope="module")
def rig() -> TellingRig:
    return TellingRig(FakeChain(tuple(b"an answer")))


@pytest.fixture(scope="module")
def url(rig: TellingRig) -> Iterator[str]:
    with served(rig) as found:
        yield found


@pytest.fixture
def page(browser: Browser, url: str) -> Iterator[Page]:
    opened = browser.page(url)
    opened.until(f"{NODES} === 2")
    yield opened
    opened.close()


def test_a_key_is_asked_for_once_and_outlives_the_tab(browser: Browser) -> None:
    guards = Guards(Access((ApiKey.of(KEY, Right.INFER),), trust_loopback=False))
    with served(Rig(), guards=guards) as url:
        page = browser.page(url)
        page.until("document.querySelector('#key-dialog')?.open")
        assert page.js(NODES) == 0
        for wrong, why in (("mesh-key-v1:abc", "the mesh key"), ("“quoted”", "no spaces or accents")):
            page.type("#key-text", wrong)
            page.press("Enter")
            shows(page, "#key-why", why)
        assert page.violations() == []
        page.type("#key-text", "a-wrong-one")
        page.press("Enter")
        page.until("document.querySelector('#key-why').textContent.includes('not known')")
        page.type("#key-text", KEY)
        page.press("Enter")
        page.until(f"{NODES} === 2")
        page.close()
        page = browser.page(f"{url}/#key=expired", fresh=False)
        page.until(f"{NODES} === 2")
        assert not page.js("document.querySelector('#key-dialog')?.open")
        page.close()


def test_a_key_in_the_link_is_taken_and_hidden(browser: Browser) -> None:
    keys = (ApiKey.of(KEY, Right.INFER), ApiKey.of(GUEST_KEY, Right.INFER))
    with served(Rig(), guards=Guards(Access(keys, trust_loopback=False))) as url:
        page = browser.page(f"{url}/#key={KEY}")
        page.until(f"{NODES} === 2")
        assert KEY not in page.js("location.href")
        ask(page, "hello")
        assert route(page) == ["n1", "n2"]  # the right to infer is enough for the chat
        assert "Invite" in page.text("#sidebar")
        assert "Add or remove" in page.text("#model")

        page.js(f"location.hash = 'key={GUEST_KEY}'")
        page.until(f"location.hash === '' && {NODES} === 2")
        assert "Invite" not in page.text("#sidebar")
        assert "Add or remove" not in page.text("#model")
        page.close()


def test_events_come_as_they_happen_or_with_the_document(page: Page, rig: TellingRig, url: str) -> None:
    page.until("document.body?.dataset.feed === 'live'")
    rig.tell(url, "suspect")
    page.until("document.querySelector('#event-list').textContent.includes('n2 is not responding')")
    page.send("Network.enable")
    page.send("Network.setBlockedURLs", {"urls": ["*/events*"]})
    page.reload()
    page.until("document.body?.dataset.feed === 'polling'")
    rig.tell(url, "failed")
    page.until("document.querySelector('#event-list').textContent.includes('n2 is dead')")


def test_nothing_is_asked_of_anybody_else(page: Page, url: str) -> None:
    page.until("document.body?.dataset.feed === 'live'")
    asked = page.js("performance.getEntriesByType('resource').map((each) => each.name)")
    assert asked
    assert [each for each in asked if not each.startswith(f"{url}/")] == []
    assert page.console == []


@pytest.mark.parametrize("dark", [False, True])
@pytest.mark.parametrize("width", WIDTHS)
def test_every_width_fits_and_every_text_can_be_read(page: Page, width: int, dark: bool) -> None:
    page.size(width, 900)
    page.scheme(dark=dark)
    assert page.js("document.documentElement.scrollWidth") == width  # at once, before anything is drawn anew
    ask(page, "hello")
    assert (page.js(CONTRAST), page.violations()) == ([], [])
    page.tab_to("#model")
    page.press("ArrowDown")
    shows(page, "#models[open]", "Started from a device's command line or settings")
    assert page.js("[model.value, localStorage['meshd.model']]") == ["tiny", '"tiny"']
    assert (page.js(CONTRAST), page.violations()) == ([], [])
    page.press("Escape")
    page.click("#details-open")
    assert page.js("details.scrollWidth === details.clientWidth")
    assert (page.js(CONTRAST), page.violations()) == ([], [])


def test_everything_that_can_be_clicked_has_a_name_and_is_reached_by_keyboard(page: Page) -> None:
    unnamed = "[...document.querySelectorAll('button, input, textarea, [role=img]')].filter((each) => !each.closest('[hidden]')"
    named = "(each.innerText || each.getAttribute('aria-label') || each.labels?.length || each.placeholder)"
    assert page.js(f"{unnamed} && !{named}).map((each) => each.outerHTML)") == []
    assert "KV" not in page.text("body")
    assert "epoch" not in page.text("body")
    page.tab_to("#chat-text")
    page.activate(".node")
    assert "0.50 ms per layer" in page.text("#node-list [open]")
    page.press("Escape")
    assert page.js("document.activeElement.className") == "node"


def test_a_loading_room_is_loading_and_not_broken(browser: Browser) -> None:
    halves = [
        member(N1, "n1", None, loading=Loading(LayerRange(0, 15), "fetching", 0.75)),
        member(N2, "n2", None, loading=Loading(LayerRange(15, 30), "loading", 0.1)),
    ]
    chain = FakeChain(tuple(b"at last"), error=StageUnavailable([LayerRange(0, 30)], progress=0.4))
    rig = Rig(
        chain, directory=Directory(N1).replace(halves), facts=NodeFacts(ModelStatus(ModelState.LOADING), name="n1")
    )
    with served(rig) as url:
        page = browser.page(url)
        page.until(f"{NODES} === 2")
        assert page.text("#hive") == "layers 0..30 loading, 40 %"
        assert page.js("document.body.dataset.room") == "loading"
        assert page.text("#notice b") == "Loading, 40 %"
        assert page.text("#nodes .facts") == "loading, 30 %"
        assert page.text("#coverage") == "loading, 40 %"
        assert "are loading, 40 %" in page.text("#finding-list")
        assert page.js("document.querySelectorAll('#finding-list [data-severity=error]').length") == 0
        send(page, "hello")
        shows(page, ANSWER, "waiting for the model")
        assert (page.js(CONTRAST), page.violations()) == ([], [])
        chain.error = None
        assert answer(page) == "at last"
        page.close()


def test_a_device_that_is_being_checked_is_not_back_at_0_percent(browser: Browser) -> None:
    proving = member(N1, "n1", None, loading=Loading(LayerRange(0, 30), "proving", 0.0))
    with served(
        Rig(directory=Directory(N1).replace([proving]), facts=NodeFacts(ModelStatus(ModelState.PROVING), name="n1"))
    ) as url:
        page = browser.page(url)
        room_is(page, "loading")
        assert [page.text(each) for each in ("#notice b", ".node .facts")] == ["Loading, 95 %", "being verified"]
        assert page.text("#hive") == "layers 0..30 loading, 95 %"
        page.close()


def test_devices_show_their_share_of_an_answers_time_and_findings_their_commands(page: Page) -> None:
    ask(page, "hello")
    page.until(
        "[...document.querySelectorAll('.node .facts')].every((each) => each.textContent.endsWith('% of the time'))"
    )
    assert page.js("document.querySelector('.remedy code').textContent") == "meshd invite"
    assert "`" not in page.js("document.body.textContent")


def test_a_download_has_a_percentage_before_the_room_knows_the_model(page: Page) -> None:
    shown = page.js("""import('/dashboard/room/room.js').then(({ viewOf }) => viewOf({
      hive: { model: null, arriving: [] },
      peers: { peers: [] },
      status: { state: 'starting', models: [{ model: 'm', pull: { stage: 'download', progress: 0.4 } }] },
    }).status)""")
    assert (shown["label"], shown["progress"]) == ("Downloading", 0.4)


def test_the_only_gateway_is_excepted_from_the_devices_that_may_fail(page: Page) -> None:
    def summary(*open_ports: str) -> str:
        peers = [{"name": "desk"}, {"name": "mini"}, {"name": "far", "reached_through": "desk"}]
        return page.js(f"""import('/dashboard/room/room.js').then(({{ viewOf }}) => viewOf({{
          hive: {{ model: 'm', min_replicas: 2 }},
          peers: {{ peers: {[peer | {"state": "alive"} for peer in peers]} }},
          status: {{ open_ports: {[{"node": name} for name in open_ports]} }},
        }}).status.text)""")

    assert summary("desk", "mini") == "3 devices. If any one fails, the model keeps running."
    assert "If the gateway desk fails, remote devices may be disconnected. If another device" in summary("desk")
    assert summary("desk", "offline") == summary() == summary("desk")


def test_the_summary_says_if_a_failure_would_shorten_the_context(page: Page) -> None:
    summary = page.js("""import('/dashboard/room/room.js').then(({ viewOf }) => viewOf({
      hive: { model: 'm', min_replicas: 2, context_after_failure: 1420, context_before_failure: 2048 },
      peers: { peers: [{ name: 'desk', state: 'alive' }, { name: 'mini', state: 'alive' }] },
      status: {},
    }).status.text)""")
    assert summary.endswith(
        "keeps running. Only chats of up to 1,420 tokens survive that, although the context is 2,048."
    )


def test_the_time_left_is_the_nodes_estimate_for_the_first_answer(page: Page) -> None:
    def headline(ready_in_s: dict[str, int]) -> str:
        return page.js(f"""import('/dashboard/room/room.js').then((room) => room.headline(room.viewOf({{
          hive: {{ model: null, arriving: [] }},
          peers: {{ peers: [] }},
          status: {{ ready_in_s: {ready_in_s}, models: [{{ model: 'm', pull: {{ stage: 'download', progress: 0.4 }} }}] }},
        }}).status))""")

    assert headline({"m": 125}) == "Downloading, 40 %, first response in about 2 minutes"
    assert headline({"m": 11, "other": 125}) == "Downloading, 40 %, first response in about 10 seconds"
    assert headline({}) == "Downloading, 40 %"  # it has stalled, or the node is an older one


def test_any_ranges_are_laid_out_in_order_and_without_overlap(page: Page) -> None:
    @given(st.lists(st.sets(st.integers(0, 12), min_size=2, max_size=2).map(sorted), max_size=10))
    def check(ranges: list[list[int]]) -> None:
        items = [{"layers": layers} for layers in ranges]
        cells = page.js(f"import('/dashboard/room/layout.js').then(({{ layOut }}) => layOut({items}, 12).cells)")
        assert {layer for cell in cells for layer in range(*cell["layers"])} == set(range(12))
        assert all(cell["top"] < cell["bottom"] for cell in cells)
        for a, b in permutations(cells, 2):
            if a["layers"][1] <= b["layers"][0]:
                assert a["bottom"] <= b["top"]
            if a["column"] == b["column"] or "gap" in a:
                assert a["bottom"] <= b["top"] or b["bottom"] <= a["top"]

    check()


def test_an_empty_room_says_how_to_begin(browser: Browser) -> None:
    alone = Directory(N1).replace([member(N1, "n1", None, model="", digest="", num_layers=0)])
    with served(
        Rig(text=None, spec=None, directory=alone, facts=NodeFacts(ModelStatus(ModelState.OBSERVER), name="n1"))
    ) as url:
        page = browser.page(url, width=380)
        room_is(page, "empty")
        assert page.text("#notice code") == "meshd run smollm2-135m"
        assert (page.violations(), page.console) == ([], [])
        page.close()


def test_an_answer_that_was_cut_says_why(page: Page) -> None:
    configure(page, max_tokens=3)
    page.type("#chat-text", "hello")
    page.press("Enter")
    page.until("document.querySelector('.theirs .how')?.textContent.endsWith('cut after 3 tokens')")
    configure(page, max_tokens=99)
    page.type("#chat-text", "and now?")
    page.press("Enter")
    page.until("document.querySelectorAll('.theirs .how')[1]?.textContent.includes('the context window is full')")


def test_an_error_is_told_where_the_answer_would_be(browser: Browser) -> None:
    with served(Rig(FakeChain(error=StageUnavailable([LayerRange(15, 30)])))) as url:
        page = browser.page(url)
        page.until(f"{NODES} === 2")
        page.type("#chat-text", "hello")
        page.press("Enter")
        page.until("document.querySelector('.theirs .failed')")
        assert "stage 15..30 unavailable" in page.text(".theirs .failed")
        page.close()


# Texts whose contrast with what is painted behind them is below 4.5 (large or bold-large ones: 3), as WCAG counts it.
CONTRAST = """(() => {
  const rgb = (text) => (text.match(/[\\d.]+/g) ?? []).map(Number);
  const light = ([r, g, b]) => [r, g, b].map((c) => c / 255).map((c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4))
    .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0);
  const behind = (each) => {
    for (let at = each; at; at = at.parentElement) {
      const [r, g, b, a = 1] = rgb(getComputedStyle(at).backgroundColor);
      if (a > 0.5) return [r, g, b];
    }
    return [255, 255, 255];
  };
  const bad = [];
  for (const each of document.querySelectorAll('body *')) {
    const own = [...each.childNodes].some((node) => node.nodeType === 3 && node.textContent.trim());
    const style = getComputedStyle(each);
    if (!own || !each.checkVisibility() || each.closest('.visually-hidden, .skip') || each instanceof SVGElement) continue;
    const [a, b] = [light(rgb(style.color)), light(behind(each))];
    const ratio = (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05);
    if (ratio < (parseFloat(style.fontSize) >= 24 ? 3 : 4.5)) bad.push([each.className, each.textContent, ratio]);
  }
  return bad;
})()"""


def test_a_prompts_progress_is_shown_and_then_its_reuse(browser: Browser) -> None:
    row = ReadingRow(request="a", model="m", tokens=9322, read=4096, cached=1024, eta_s=170.0)
    miss = CacheMiss(1024, "changed")
    done = ReadPrompt(request="a", model="m", prompt_tokens=9322, cached_tokens=1024, seconds=300.0, cache_miss=miss)
    rig = Rig()
    rig.facts = replace(rig.facts, reading=[row])
    with served(rig) as url:
        page = browser.page(url)
        shows(page, "#reading", "4,096 of 9,322 tokens, 1,024 reused, about 3 minutes left")
        rig.facts = replace(rig.facts, reading=[], last_read=[done])
        shows(page, "#last-read", "9,322 tokens, 1,024 reused; at token 1,024 it differs from an earlier prompt")
        assert page.js("document.querySelector('#reading').hidden")
        page.close()
