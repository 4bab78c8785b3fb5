"""Ollama's requests without a prompt outlast a change of the model's KV type."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from meshd.api.node import OnDemand
from meshd.errors import Reloading
from tests.api.rig import Rig, client
from tests.fakes.node import FakeNode


@pytest.mark.parametrize(("keep_alive", "reason"), [(60, "load"), (0, "unload")])
def test_a_preload_waits_for_a_reload_and_tries_again(keep_alive, reason, monkeypatch):
    using = Mock(side_effect=[Reloading("another KV type"), nullcontext()])
    monkeypatch.setattr(FakeNode, "using", using)
    on_demand = Mock(OnDemand, ready=AsyncMock(return_value="tiny"), meant=lambda name: name, rows=list)
    with client(Rig(on_demand=on_demand)) as http:
        answer = http.post("/api/generate", json={"model": "tiny", "keep_alive": keep_alive})
    assert answer.raise_for_status().json()["done_reason"] == reason
    assert using.call_count == on_demand.until_reloaded.await_count == 2
