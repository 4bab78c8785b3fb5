"""Links lead somewhere, the README and the manual stay short, and the table of settings is the code's."""

import re

import pytest

from tests.docs import configuration
from tests.docs.pages import PAGES, ROOT, anchors, blocks, links


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links(page):
    for link in links(page):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert target.exists(), f"{link}: no such file"
        assert not anchor or anchor in anchors(target), f"{link}: no such heading"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_commands_can_be_pasted_into_zsh(page):
    """At its prompt `#` begins no comment, and a word with `?` or `[` must match a file."""
    for block in blocks(page):
        if block.language in ("sh", "bash", "shell", "zsh", "console"):
            unquoted = re.sub(r"""(?s)<<'?(\w+).*?\n\1|'[^']*'|"[^"]*"|\$\?""", "_", block.text)
            assert not re.search(r"(?<!\S)#|\S[?[]", unquoted), f"{block}\n{block.text}"


def test_every_page_is_in_the_readme():
    listed = {(ROOT / link).resolve() for link in links(ROOT / "README.md") if "://" not in link}
    assert {page for page in PAGES if page.name != "README.md"} <= listed


def test_settings_are_current():
    page = configuration.PAGE.read_text(encoding="utf-8")
    assert page == configuration.current(page), "say make docs"
