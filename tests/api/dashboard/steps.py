"""What a person does on the dashboard, with the keyboard alone."""

from __future__ import annotations

from tests.api.dashboard.browser import Page

ANSWER = ".turn:last-child .theirs"


def room_is(page: Page, kind: str) -> None:
    page.until(f"document.body?.dataset.room === '{kind}'", 60)


def shows(page: Page, selector: str, text: str) -> None:
    page.until(f"document.querySelector({selector!r})?.textContent.includes({text!r})", 60)


def send(page: Page, question: str) -> None:
    page.tab_to("#chat-text")
    page.type("#chat-text", question)
    page.press("Enter")


def answer(page: Page) -> str:
    """Wait for the last answer to end; its text."""
    page.until("document.querySelector('.turn:last-child[aria-busy=false]')", 120)
    return page.text(f"{ANSWER} .words")


def ask(page: Page, question: str) -> str:
    send(page, question)
    return answer(page)


def in_sidebar(page: Page, selector: str) -> None:
    """Activate a control of the sidebar, which is a drawer in a narrow window."""
    if not page.js("document.querySelector('#sidebar').checkVisibility()"):
        page.activate("#sidebar-open")
    page.activate(selector)


def configure(page: Page, **settings: object) -> None:
    in_sidebar(page, "#settings-open")
    for name, value in settings.items():
        page.tab_to(f"[name={name}]")
        page.type(f"[name={name}]", str(value))
    page.activate("#settings .primary")
    page.press("Escape")


def confirming(page: Page, agree: bool = True) -> None:
    """Answer the page's confirmations from now on. ``window.asked`` is the last one's text."""
    page.js(f"window.confirm = (text) => ((window.asked = text), {str(agree).lower()})")


def route(page: Page) -> list[str]:
    return page.text(f"{ANSWER} .hops").split(" → ")
