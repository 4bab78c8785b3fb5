"""The chat over a node of fakes: Markdown, stop, retry, edit, and the history."""

import codecs
import json
from dataclasses import replace
from urllib.parse import urlencode

import pytest

from meshd.api.attachments.pdf import PdfRoute
from meshd.directory import Directory
from meshd.inference.text.text import TemplateFacts
from meshd.vocabulary import Endpoint
from tests.api.attachments.pdfs import pdf
from tests.api.dashboard.browser import SHIFT, until
from tests.api.dashboard.steps import ANSWER, answer, ask, configure, in_sidebar, room_is, send, shows
from tests.api.rig import SPEC, Rig, member, served
from tests.fakes.chain import N1, N2, FakeChain
from tests.fakes.text import EOS, ByteText

pytestmark = pytest.mark.browser

RICH = f"""<think>Let me see.</think>
## Primes

A **prime** has *two* divisors &amp; no more: `1 < n`, see setup.py or [the list](https://example.org/primes).

3. Take a number
   - not ~~zero~~
4. Divide it

> Two is the only even one.

| n | prime |
|--:|---|
| 7 | yes |

```python
def is_prime(n):  # {"slow, " * 20}
    return n > 1 and all(n % d for d in range(2, n))
```"""


@pytest.fixture
def rig():
    chain = FakeChain((*b"an answer", EOS))
    return Rig(chain, ByteText(TemplateFacts(thinks=True)), replace(SPEC, context=1000), routes=PdfRoute().routes())


@pytest.fixture
def url(rig):
    with served(rig) as found:
        yield found


@pytest.fixture
def page(browser, url):
    opened = browser.page(url, width=380, height=700)
    room_is(opened, "ready")
    yield opened
    opened.close()
    assert [line for line in opened.console if "Failed to load resource" not in line] == []


def prompt(rig):
    return bytes(rig.chain.requests[-1].prompt).decode()


def titles(page):
    return page.js("[...document.querySelectorAll('#history .menu-item')].map((each) => each.textContent)")


def test_markdown_is_rendered_and_fits_a_phone(page, rig):
    rig.chain.ids = (*RICH.encode(), EOS)
    text = ask(page, "Primes?")
    expected = {
        "h3": "Primes",
        "strong": "prime",
        "p code": "1 < n",
        "a": "the list",
        "ol[start='3'] ul s": "zero",
        "td[data-align=right]": "7",
        "pre [data-token=kwd]": "def",
    }
    assert {selector: page.text(f"{ANSWER} .words {selector}") for selector in expected} == expected
    assert "divisors & no more" in text
    assert "Let me see" not in text
    page.activate(".reasoning summary")
    assert page.text(".reasoning p") == "Let me see."
    assert page.js("document.querySelector('#chat-scroll').scrollWidth") == 380
    for dark in (False, True):
        page.scheme(dark=dark)
        assert page.violations() == []


def test_stop_keeps_the_text_and_retry_and_edit_ask_again(page, rig):
    rig.chain.hold_at = 5
    send(page, "one")
    shows(page, ANSWER, "an an")
    page.activate("[aria-label=Stop]")
    assert (answer(page), page.text(".how")) == ("an an", "stopped")
    until(lambda: rig.chain.running == 0, "the node stops computing")

    rig.chain.hold_at = None
    page.activate("[aria-label=Retry]")
    assert (answer(page), prompt(rig)) == ("an answer", "user: one\nassistant: ")

    page.activate("[aria-label=Edit]")
    page.press("Enter", SHIFT)
    page.type(".editor textarea", "more")
    page.press("Enter")
    answer(page)
    assert prompt(rig) == "user: one\nmore\nassistant: "


def test_any_message_can_be_edited_and_every_version_stays(page, rig):
    def shown():
        return page.js("[...document.querySelectorAll('.turn .words')].map((each) => each.textContent)")

    def first(label):
        page.click(f".turn [aria-label='{label}']")

    for question in ("one", "two"):
        ask(page, question)
    rig.chain.ids = (*b"another", EOS)
    first("Retry")
    answer(page)
    first("Edit")
    page.type(".editor textarea", "!")
    page.press("Enter")
    answer(page)
    assert (shown(), page.text(".versions")) == (["one!", "another"], "3 / 3")

    page.reload()
    shows(page, ".versions", "3 / 3")
    first("Previous version")
    assert shown() == ["one", "another"]
    first("Previous version")
    first("Previous version")
    assert shown() == ["one", "an answer", "two", "an answer"]
    first("Edit the response")
    page.type(".editor textarea", ", mended")
    page.press("Enter")
    ask(page, "three")
    assert (
        prompt(rig)
        == "user: one\nassistant: an answer, mended\nuser: two\nassistant: an answer\nuser: three\nassistant: "
    )
    assert (page.text(".versions"), page.text(".how"), page.violations()) == ("4 / 4", "edited", [])


def test_each_chat_keeps_its_own_instructions(page, rig):
    configure(page, system="Be brief.")
    page.click("#instructions-open")
    page.type("#instructions-text", " Rhyme.")
    page.activate("#instructions .primary")
    ask(page, "apples")
    in_sidebar(page, "#chat-new")
    ask(page, "pears")
    assert prompt(rig).startswith("system: Be brief.\nuser: pears")
    page.reload()
    shows(page, "#history", "apples")
    page.click("#history li:last-child .menu-item")
    ask(page, "more")
    assert prompt(rig).startswith("system: Be brief. Rhyme.\nuser: apples")


def test_formulas_are_typeset_and_prices_and_mistakes_stay_text(page, rig):
    said = r"$a_1$ and \(b^2\) cost $5 or $6, so $$c$$ `$d$` $\nope$" + "\n\n$$\n\\frac{1}{2}\n$$\n\\[\n\\sqrt{x}\n\\]"
    rig.chain.ids = (*said.encode(), EOS)
    assert "cost $5 or $6" in ask(page, "go")
    tags = "[...document.querySelectorAll('.words :is(msub, msup, mfrac, msqrt, code)')].map((each) => each.localName)"
    assert page.js(tags) == ["msub", "msup", "code", "code", "mfrac", "msqrt"]
    assert page.js("document.querySelectorAll('.words math').length") == 5


FORMULAS = {  # Markdown -> the text that is shown, with its formulas in braces
    "For $ x $, $ y = x^2 $ is the $n$th": "For {x}, {y=x2} is the {n}th",
    "5 $ or 6 $, and $ 7 = $ 3 + $ 4": "5 $ or 6 $, and $ 7 = $ 3 + $ 4",
    "5$/kg or 6$/kg": "5$/kg or 6$/kg",
    "$5-$10, `$A` or $HOME/$PATH": "$5-$10, $A or $HOME/$PATH",
    "\\[1\\] and \\[2\\]\n\n\\[a\\]": "[1] and [2]{a}",
    "$$a$$ is so\n\nand $$\nb\n$$\n\nend": "{a} is soand {b}end",
    "$$ never closed\n\n**end** $$": "$$ never closedend $$",
    "1. So:\n   \\[\n   a\n   =\n   b\n   \\]\n2. end": "So:{a=b}end",
    "\\begin{gather*}\na\n\\end{gather*}": "{a}",
}


ENDLESS = [
    r"$$\begin{alignat}{999999999}a\end{alignat}$$",
    r"$$\begin{align\char97 t}{1e9}a\end{alignat}$$",
    "$$\\def\\a{" + "x" * 1800 + "}" + "\\a" * 990 + "$$",
    "$" + r"\llap{" * 30 + "x" + "}" * 30 + "$",
    "$$" + r"\sqrt{" * 100 + "x" + "}" * 100 + "$$",
    "a" + "\u0301" * 140_000,
    "|a\n|-\n" + "|a\n" * 20_000,
    "\u05d0a " * 40_000,
]


def test_no_text_makes_endless_work(page):
    texts = json.dumps([*ENDLESS, r"$$\begin{alignat}{2}a&=\llap{b}\end{alignat}$$"])
    drawn = page.js(f"""import('/dashboard/chat/markdown.js').then(({{ markdown }}) => {texts}.map(markdown).map(
      ([block]) => [block.querySelectorAll('math').length, block.querySelectorAll('td').length, block.textContent.length]))""")
    assert [formulas for formulas, _, _ in drawn] == [0] * len(ENDLESS) + [1]
    assert (drawn[5][2], drawn[6][1], drawn[7][2]) == (31, 0, 4000)


def test_a_chat_whose_drawing_never_ended_is_not_reopened_but_can_be_read(browser, url, page, rig):
    rig.chain.ids = (*b"**bold**", EOS)
    ask(page, "go")
    page.js("Storage.prototype.removeItem = () => {}")  # as if no drawing of this tab came to its end
    page.js("import('/dashboard/chat/chat.js').then(({ drawTurns }) => drawTurns())")
    again = browser.page(url, fresh=False)
    shows(again, "body", "could not be displayed")
    assert again.js("document.querySelectorAll('.turn').length") == 0
    again.click("#history-list .menu-item")
    shows(again, ANSWER, "**bold**")
    again.close()


def test_a_formula_takes_no_text_with_it(page):
    shown = page.js(f"""import('/dashboard/chat/markdown.js')
    .then(({{ markdown }}) => {json.dumps(list(FORMULAS))}.map((text) => {{
      const box = document.createElement('div');
      box.append(...markdown(text));
      box.querySelectorAll('math').forEach((each) => each.replaceWith(`{{${{each.textContent}}}}`));
      return box.textContent;
    }}))""")
    assert dict(zip(FORMULAS, shown, strict=True)) == FORMULAS


def test_a_text_file_reads_the_same_however_it_was_saved(page, rig, tmp_path):
    text = "Grüße\r\nfür 5 €\r\n"
    saved = [text.encode(each) for each in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "cp1252")]
    saved.append(codecs.BOM_UTF16_BE + text.encode("utf-16-be"))
    for number, data in enumerate(saved):
        (tmp_path / f"{number}.txt").write_bytes(data)
    page.choose("#chat-file-input", *sorted(tmp_path.iterdir()))
    ask(page, "Well?")
    documents = "".join(f'<document name="{number}.txt">\nGrüße\nfür 5 €\n</document>\n\n' for number in range(7))
    assert prompt(rig) == f"user: {documents}Well?\nassistant: "
    assert page.text(".thumbnails").count("Windows-1252") == 1


def test_a_few_bad_bytes_leave_the_rest_of_a_text_file_as_it_is(page, rig, tmp_path):
    text = "Grüße für 5 €\n" * 9
    saved = {"cut": f"{text}ü".encode()[:-1], "gap": text.encode() + bytes(64), "nul": f"\0{text}\n".encode()}
    for name, data in saved.items():
        (tmp_path / name).write_bytes(data)
    page.choose("#chat-file-input", *sorted(tmp_path.iterdir()))
    ask(page, "Well?")
    assert (prompt(rig).count("\nGrüße für 5 €"), page.text(".thumbnails").count("1 damaged character")) == (27, 1)


def test_a_document_stays_in_the_chat_if_its_question_was_stopped_before_the_first_token(page, rig, tmp_path):
    (tmp_path / "a.txt").write_text("The key.")
    page.choose("#chat-file-input", tmp_path / "a.txt")
    rig.chain.hold_at = 0
    send(page, "one")
    until(lambda: rig.chain.running, "the node reads it")
    page.press("Escape")
    assert answer(page) == ""
    rig.chain.hold_at = None
    send(page, "two")
    shows(page, ANSWER, "an answer")
    assert prompt(rig).endswith("The key.\n</document>\n\none\nassistant: \nuser: two\nassistant: ")


def test_a_file_that_cannot_be_read_says_why_and_the_question_is_kept(page, rig, tmp_path):
    files = {
        "scan.pdf": (pdf(""), "has no text, as with a scan"),
        "a.zip": (b"PK\x03\x04\x14\x00\x00\x08", "neither text"),
        "a.docx": (b"PK", "Save it as PDF"),
        "cyrillic.txt": ("Добрый день, мир".encode("cp1251"), "Save it as UTF-8"),
        "empty.txt": (b"", "is empty"),
        "long.pdf": (
            pdf("The first page.", *["word " * 100] * 40),
            "too long for this model, which reads 1,000 tokens",
        ),
    }
    for name, (data, why) in files.items():
        (tmp_path / name).write_bytes(data)
        page.choose("#chat-file-input", tmp_path / name)
        shows(page, "#chat-tray .refused:last-child", why)
    send(page, "Well?")
    shows(page, "#toast", "scan.pdf cannot be sent")
    assert page.violations() == []
    for name in list(files)[:-1]:
        page.click(f"[aria-label='Remove {name}']")
    page.click("#chat-tray .button")
    page.press("Enter")
    assert answer(page) == "an answer"
    assert prompt(rig).startswith('user: <document name="long.pdf">\nThe first page.\n\nword word')
    assert prompt(rig).endswith("</document>\n\nWell?\nassistant: ")
    assert "the first 3 %" in page.text(".turn .sheet")


def test_chats_and_settings_outlive_the_tab(browser, page, rig, url):
    configure(page, system="Be brief.", temperature=0)
    ask(page, "apples")
    in_sidebar(page, "#chat-new")
    ask(page, "pears")
    page.js("""Object.assign(localStorage, {'meshd.chat.a': '{"id', 'meshd.chat.b': '{"id": "b", "turns": 1}'}) && 0""")

    other = browser.page(url, fresh=False)
    room_is(other, "ready")
    assert (titles(other), other.text(".mine .words")) == (["pears", "apples"], "pears")
    other.type("#history-search", "APP")
    other.activate("#history .menu-item")
    ask(other, "more")
    assert prompt(rig) == "system: Be brief.\nuser: apples\nassistant: an answer\nuser: more\nassistant: "
    assert rig.chain.requests[-1].sampling.temperature == 0

    other.js("window.confirm = () => true")
    other.activate("#history .tool")
    until(lambda: titles(page) == ["pears"], "the first tab follows")
    other.activate("#settings-open")
    other.activate("#forget")
    until(lambda: titles(page) == [], "everything is deleted")
    other.close()


def test_another_node_takes_the_chats_and_answers_the_cut_question_again(page, rig, url):
    other = Rig(FakeChain(rig.chain.ids), rig.text, rig.spec)
    with served(other) as other_url:
        nodes = [
            member(node, name, (0, 30), http=Endpoint.parse(address.removeprefix("http://"), 80))
            for node, name, address in ((N1, "n1", url), (N2, "n2", other_url))
        ]
        rig.directory, other.directory = Directory(N1).replace(nodes), Directory(N2).replace(nodes)
        page.js("""localStorage['meshd.chat.big'] = JSON.stringify(
          { id: 'big', updated: 9e12, turns: [{ question: 'too long', answer: 'x'.repeat(1e6) }] }
        ); dispatchEvent(new StorageEvent('storage', { key: 'meshd.chat.big' }))""")
        configure(page, system="Be brief.", temperature=1.5)
        for question in ("apples", "pears"):
            ask(page, question)
            in_sidebar(page, "#chat-new")
        rig.chain.hold_at = 5
        send(page, "plums")
        shows(page, ANSWER, "an an")
        shows(page, "#nodes", "layers 0..30")
        page.js("window.fetch = () => Promise.reject(new TypeError('the node is gone'))")
        room_is(page, "lost")
        page.activate("#notice a")
        page.until(
            f"location.origin === {other_url!r} && document.querySelector('.how')?.textContent.includes('tokens')"
        )
        assert answer(page) == "an answer"
        assert prompt(other) == "system: Be brief.\nuser: plums\nassistant: "
        assert [each.sampling for each in other.chain.requests] == [rig.chain.requests[-1].sampling]
        assert len({each.sampling.seed for each in rig.chain.requests}) == 3
        assert titles(page) == ["plums", "pears", "apples"]
        assert "1 chat stayed behind" in page.text("#toast")

        # Anybody can write such a link. It brings one chat and asks nothing, in this tab or from elsewhere.
        for name in ("same tab", "from elsewhere"):
            cut, more = ({"id": each, "turns": [{"question": each}]} for each in (name, "more"))
            fragment = urlencode({"key": "", "chat": json.dumps(cut), "other": json.dumps(more)})
            if name == "from elsewhere":
                page.leave()
            page.js(f"location.href = '{other_url}/#{fragment}'")
            shows(page, ".mine .words", name)
            room_is(page, "ready")
            assert (page.text(".how"), len(other.chain.requests)) == ("not finished", 1)
            assert "more" not in titles(page)
        page.leave()


def test_a_chat_goes_on_when_the_context_and_the_storage_are_full(page, rig):
    page.js("Storage.prototype.setItem = () => { throw new DOMException('full', 'QuotaExceededError') }")
    for letter in "xyz":
        assert ask(page, letter * 400) == "an answer"
    assert prompt(rig).startswith("user: yyy")
    assert "1 earlier message left out" in page.text(ANSWER)
    assert "not saved" in page.text("#toast")
    ask(page, "w" * 1000)
    assert "a context of 1000" in page.text(f"{ANSWER} .failed")


def test_the_view_follows_an_answer_until_the_reader_scrolls_up(page, rig):
    pane = "document.querySelector('#chat-scroll')"
    at_end = f"{pane}.scrollTop > 0 && {pane}.scrollHeight - {pane}.scrollTop - {pane}.clientHeight < 2"
    rig.chain.ids, rig.chain.hold_at = tuple(b"a\n\n" * 40 + b"end."), 123
    send(page, "go")
    shows(page, ANSWER, "end")
    page.until(at_end)
    page.js(f"new Promise(requestAnimationFrame).then(() => {pane}.scrollTo(0, 0))")
    page.until("!document.querySelector('#chat-end').hidden")
    page.press("Escape")
    answer(page)
    assert page.js(f"{pane}.scrollTop") == 0
    page.click("#chat-end")
    page.until(at_end)


@pytest.mark.parametrize(("accepted", "words"), [(3, " · 3 tokens sped up by speculative decoding"), (0, "")])
def test_drafts_are_shown_beside_the_speed_only_if_they_helped(page, rig, accepted, words):
    rig.chain.timings = replace(rig.chain.timings, drafted_tokens=4, accepted_tokens=accepted)
    ask(page, "hello")
    assert page.text(".how").endswith(f"32.1 tokens/s{words}")
