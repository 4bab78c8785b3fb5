"""Links lead somewhere, the index is complete, and the generated tables and charts are current."""

import re

import pytest

from benchmarks.charts import charts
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
    assert "docs/README.md" in links(ROOT / "README.md")
    listed = {(ROOT / "docs" / link).resolve() for link in links(ROOT / "docs/README.md") if "://" not in link}
    assert {page for page in PAGES if page.name != "README.md"} <= listed


def test_charts_show_the_committed_results():
    drawn = {path: path.read_text(encoding="utf-8") for path in ROOT.glob("benchmarks/results/headline-*.svg")}
    assert drawn == charts(), "run make docs"


def test_settings_are_current():
    page = configuration.PAGE.read_text(encoding="utf-8")
    assert page == configuration.current(page), "say make docs"
