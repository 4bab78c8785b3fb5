"""A room of four real daemons in a real browser: it appears, it answers, a node dies, and nobody reloads anything.

With network namespaces the browser is on a host of its own, and opens the page as a phone does: by IP address over plain HTTP.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from meshd.cli.chaos.box import boxed
from meshd.cli.chaos.netlab import lacking
from meshd.cli.local_room import LocalRoom
from meshd.vocabulary import LayerRange
from tests.api.dashboard.browser import CTRL, Browser, chromium, until
from tests.api.dashboard.steps import answer, ask, configure, in_sidebar, room_is, route, shows

pytestmark = [pytest.mark.browser, pytest.mark.daemon, pytest.mark.skipif(not chromium(), reason="no Chromium")]

PATIENCE_S = 60.0
MODEL = "hash:30,step_ms=60,layer_mb=1"
FLAGS = ("--capacity-mb", "200")
PLACES = {"n1": LayerRange(0, 15), "n2": LayerRange(15, 30), "n3": LayerRange(0, 15), "n4": LayerRange(15, 30)}
NAME_AND_STATE = (
    "[...document.querySelectorAll('.node')].map((n) => [n.querySelector('b').textContent, n.dataset.state])"
)
STATES = f"Object.fromEntries({NAME_AND_STATE})"
AGE = "document.querySelector('#routing-age').textContent"


@pytest.fixture(scope="module")
def room() -> Iterator[LocalRoom]:
    if lacking():
        with LocalRoom(MODEL, common=FLAGS) as found:
            for name, layers in PLACES.items():
                found.add(name, "--layers", str(layers))
            yield found
    else:
        with boxed(MODEL, PLACES, *FLAGS) as box, box.inside():
            yield box.room


@pytest.fixture(scope="module")
def browser(room: LocalRoom) -> Iterator[Browser]:
    """A browser in the room's network."""
    with Browser() as running:
        room.wait(nodes=4, replicas=2, timeout_s=PATIENCE_S)
        yield running


@pytest.mark.skipif(bool(lacking()), reason="an invite would open the nodes to this machine's network")
def test_a_guest_may_chat_until_the_invite_is_revoked(browser: Browser, room: LocalRoom) -> None:
    owner = browser.page(f"{room.nodes['n1'].url}/#key={room.key}")
    room_is(owner, "ready")
    in_sidebar(owner, "#invite-open")
    owner.activate("#invite-create")
    owner.until("document.querySelector('.qr path')?.getBBox().width >= 21")
    assert owner.violations() == []

    guest = browser.page(owner.text("#invite code"), width=380)
    room_is(guest, "ready")
    configure(guest, temperature=0, max_tokens=4)
    assert ask(guest, "hello")
    assert guest.js("document.querySelector('#invite-open').hidden")
    guest.click("#invite-open")  # the node refuses all the same
    guest.activate("#invite-create")
    shows(guest, "#invite-result", "may not invite")

    owner.js("window.confirm = () => true")
    owner.activate("#invite-revoke")
    shows(owner, "#invite-result", "1 invite revoked")
    shows(guest, "#key-why", "ask for a new link")
    guest.close()
    owner.close()


def test_the_room_answers_and_survives_a_death_before_our_eyes(browser: Browser, room: LocalRoom) -> None:
    page = browser.page(f"{room.nodes['n1'].url}/#key={room.key or ''}")
    page.until(f"Object.values({STATES}).filter((state) => state === 'alive').length === 4", PATIENCE_S)
    assert page.text("#hive") == "healthy"
    assert page.text("#coverage") == "\N{MULTIPLICATION SIGN} 2" * 2
    assert page.js("isSecureContext") == (room.key is None)
    configure(page, temperature=0, max_tokens=128)

    page.type("#chat-text", "Tell me about lighthouses")
    page.press("Enter")
    page.until("document.querySelector('.theirs .words')?.textContent.length > 5", PATIENCE_S)
    page.until("document.querySelector('#route .way.running')")
    assert page.js("document.querySelectorAll('.node[data-hop=true]').length") == 2
    victim = route(page)[-1]
    spare = "n2" if victim == "n4" else "n4"

    room.kill(victim)
    page.until(f"{STATES}['{victim}'] === 'suspect'", PATIENCE_S)
    page.until(f"{STATES}['{victim}'] === 'dead'", PATIENCE_S)
    assert page.text("#hive") == "healthy (no redundancy)"
    page.until("document.querySelector('.theirs .how').textContent.includes('tokens/s')", PATIENCE_S)
    assert f"{victim} dropped out. {spare} took over" in page.text(".theirs .recovery")
    assert route(page)[-1] == page.js("document.querySelectorAll('[data-hop=true] b')[1].textContent") == spare
    assert "holds layers" in page.text("#finding-list")
    assert f"{victim} is dead" in page.text("#event-list").replace("\n", " ")
    text = answer(page)
    page.activate("[aria-label='Copy response']")
    shows(page, "#announcer", "Copied")
    page.tab_to("#chat-text")
    page.press("v", CTRL)
    page.until("document.querySelector('#chat-text').value.length === 128")

    page.until("document.querySelector('#routing-rows [data-status=proven]')", PATIENCE_S)
    shares = page.js(
        "[...document.querySelectorAll('.share-words')].reduce((sum, each) => sum + parseInt(each.textContent), 0)"
    )
    assert 98 <= shares <= 102
    assert "--route-explore-share 0.3" in page.text("#routing-settings")
    assert page.js(f"{AGE} === 'now' || parseInt({AGE}) <= 4")

    room.start(victim)
    page.until(f"{STATES}['{victim}'] === 'alive'", PATIENCE_S)
    until(lambda: page.text("#hive") == "healthy", "healthy again", PATIENCE_S)
    assert page.console == []

    page.activate("[aria-label=Retry]")
    page.until("document.querySelector('[aria-busy=true] .theirs .words')?.textContent.length > 5", PATIENCE_S)
    room.kill("n1")
    shows(page, ".theirs .failed", "connection was lost")
    room_is(page, "lost")
    assert sorted(page.text("#notice .row").split()) == ["n2", "n3", "n4"]
    page.activate("#notice a")
    room_is(page, "ready")
    assert page.js("location.href") in [f"{node.url}/" for node in room.nodes.values() if node.alive]
    assert answer(page) == text  # the key, the chat and its settings came along, and the cut answer is whole
    page.close()
