"""The browser that the tests of the dashboard share."""

from __future__ import annotations

import shutil

import pytest

from tests.api.dashboard.browser import Browser, chromium
from tests.kept import kept


@pytest.fixture
def browser(request: pytest.FixtureRequest) -> Browser:
    """Chromium; skips where there is none."""
    if chromium() is None:
        pytest.skip("no Chromium on this machine (Debian: apt-get install chromium)")
    # The headless shell has the same engine without the windows and tabs, which take much of the CPU time.
    return kept(request, lambda: Browser(shutil.which("chromium-headless-shell")))
