"""OpenAI's official client, pointed at a node of fakes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import openai

from tests.api.rig import PLAIN_HTTP, Rig, served

HI: Any = [{"role": "user", "content": "hi"}]


def ids(text: str) -> tuple[int, ...]:
    return tuple(text.encode())


@contextmanager
def official(rig: Rig) -> Iterator[openai.OpenAI]:
    with (
        served(rig) as url,
        openai.DefaultHttpxClient(**PLAIN_HTTP) as http,
        openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0, http_client=http) as api,
    ):
        yield api
