"""Makes the pictures of the dashboard: ``python -m tests.docs.pictures``. Needs Chromium and ``meshd pull smollm2-135m``.

Four real daemons on this machine answer in a real browser, and one is killed during the answer. The page uses the system's
fonts; the committed pictures show Inter and JetBrains Mono (Debian: fonts-inter, fonts-jetbrains-mono).
"""

from __future__ import annotations

from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.common import state_dir
from tests.api.dashboard.browser import Browser, Page
from tests.api.dashboard.steps import ANSWER, answer, ask, configure, in_sidebar, room_is, route, send, shows
from tests.docs.pages import ROOT

DEVICES = {"desk": "0..15", "attic": "0..15", "kitchen": "15..30", "garage": "15..30"}
EARLIER = ("Plan a rainy Sunday", "Why is the sky blue?")
QUESTION = "Write a short Python function that checks if a number is prime."


def shoot(page: Page, name: str, width: int, *, dark: bool) -> None:
    page.js("document.activeElement.blur()")
    page.size(width, 900, scale=1.5)
    page.scheme(dark=dark)
    page.js("new Promise(requestAnimationFrame).then(() => new Promise(requestAnimationFrame))")
    page.screenshot(ROOT / "docs" / f"dashboard-{name}.webp")


def search(page: Page) -> None:
    in_sidebar(page, "#models-open")
    shows(page, "#model-list", "Ready, 2 replicas")
    page.type("#model-words", "qwen3")
    shows(page, "#model-warning", "offline")
    shoot(page, "models", 1400, dark=False)
    page.click("#models [data-close]")


def converse(page: Page, room: LocalRoom) -> None:
    configure(page, temperature=0, max_tokens=16)
    for question in EARLIER:
        ask(page, question)
        in_sidebar(page, "#chat-new")
    configure(page, max_tokens=400)
    send(page, QUESTION)
    page.until(f"document.querySelector('{ANSWER} .words').textContent.length > 60", 120)
    room.kill(route(page)[-1])
    answer(page)
    shows(page, ANSWER, "took over")
    shows(page, "#news", "is dead")
    page.until("document.querySelector('.node[data-state=dead]') && !document.getAnimations().length")


def main() -> None:
    store = state_dir(None) / "models"
    flags = ["--threads", "1", "--capacity-mb", "800", "--offline"]
    with LocalRoom("smollm2-135m", store=store, common=flags) as room, Browser() as browser:
        for name, layers in DEVICES.items():
            room.add(name, "--layers", layers)
        room.wait(replicas=2, timeout_s=180)
        with room.client() as client:
            client.post("/admin/load", {"model": "smollm2-135m", "room": True})
        page = browser.page(room.nodes["desk"].url)
        room_is(page, "ready")
        search(page)
        converse(page, room)
        shoot(page, "laptop", 1400, dark=True)
        shoot(page, "phone", 380, dark=False)


if __name__ == "__main__":
    main()
