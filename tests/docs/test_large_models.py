"""The manual's table of the largest models is current. Only `make docs` inspects all headers, which takes minutes."""

from __future__ import annotations

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.models import catalog
from meshd.models.gguf.architectures import quirks_of
from tests.docs.large_models import documented, inspect, yes_or_no
from tests.models.real_shapes import FAMILIES

pytestmark = pytest.mark.gguf


def test_every_catalog_model_of_100_gb_has_a_row():
    covered = [catalog.listed(name) for name in documented()]
    assert [row.name for row in catalog.CATALOG if row.gguf_mb >= 100_000 and row not in covered] == []


@pytest.mark.parametrize("name", FAMILIES)
def test_the_columns_that_need_no_survey_are_current(name):
    config = FAMILIES[name]
    expected = {
        "layers": str(config.layers),
        "exact failover": yes_or_no(not quirks_of({"general.architecture": config.architecture}).inexact),
        "draft head": yes_or_no(config.draft_layers),
    }
    assert expected.items() <= documented()[name].items(), "run make docs"


@pytest.mark.slow
def test_a_surveyed_row_is_current():
    assert documented()["glm-4.7-flash"] == inspect("glm-4.7-flash"), "run make docs"
