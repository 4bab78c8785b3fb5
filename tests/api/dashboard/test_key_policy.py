"""On plain HTTP, the dashboard gives its key only to an address that has proven to know it."""

import pytest

from meshd.directory import Directory
from meshd.vocabulary import Endpoint
from tests.api.dashboard.browser import Browser, chromium
from tests.api.dashboard.steps import room_is, shows
from tests.api.rig import Rig, member
from tests.fakes.chain import N1, N2
from tests.fakes.moving_address import HOST, KEY, moving_address

pytestmark = [pytest.mark.browser, pytest.mark.skipif(not chromium(), reason="needs chromium")]


def test_after_a_network_change_neither_requests_nor_links_give_the_key_away():
    rig = Rig()
    with (
        moving_address(rig) as own,
        moving_address(Rig()) as peer,
        Browser(flags=(f"--host-resolver-rules=MAP {HOST} 127.0.0.1", "--no-proxy-server")) as browser,
    ):
        http = Endpoint.parse(peer.url.removeprefix("http://"))
        rig.directory = Directory(N1).replace([member(N1, "n1", (0, 30)), member(N2, "n2", (0, 30), http=http)])
        page = browser.page(f"{own.url}/#key=expired")
        shows(page, "#key-why", "not known")
        page.type("#key-text", KEY)
        page.press("Enter")
        room_is(page, "ready")

        page.js("window.online = fetch; window.fetch = () => Promise.reject(new TypeError('between networks'))")
        room_is(page, "lost")
        own.stranger = ()
        peer.stranger = ()
        page.js("window.answers = 0; window.fetch = (...given) => online(...given).finally(() => (answers += 1))")
        page.until("answers > 1")
        assert KEY not in repr(own.seen)
        shows(page, "#notice", "If the node was downgraded, reload it")

        assert KEY not in page.js("document.querySelector('#notice a').href")
        page.js("window.confirm = (text) => void (window.asked = text)")
        page.click("#notice a")
        page.until("window.asked?.includes('did not prove')")
        assert {each.path for each in peer.seen} == {"/healthz"}

        peer.stranger = None
        page.click("#notice a")
        page.until(f"location.origin === {peer.url!r}")
        room_is(page, "ready")
