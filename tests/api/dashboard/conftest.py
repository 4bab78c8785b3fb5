"""The browser that the tests of the dashboard share."""

from __future__ import annotations

import pytest

from tests.api.dashboard.browser import Browser, chromium
from tests.kept import kept


@pytest.fixture
def browser(request: pytest.FixtureRequest) -> Browser:
    """Chromium; skips where there is none."""
    if chromium() is None:
        pytest.skip("no Chromium on this machine (Debian: apt-get install chromium)")
    return kept(request, Browser)
