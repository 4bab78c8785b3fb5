"""Builds the headers for Hub requests. They include the user's token unless it was rejected, and no telemetry."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from http import HTTPStatus
from typing import Final, TypeVar

from meshd.models.download.huggingface.hub_errors import status_of

USER_AGENT: Final = "meshd"

T = TypeVar("T")


class HubClient:
    """Supplies the headers for all requests to the hub at ``endpoint``."""

    def __init__(self, endpoint: str, warn: Callable[[str], None]) -> None:
        self._endpoint = endpoint
        self._warn = warn
        self._is_token_rejected = False

    @property
    def token_hint(self) -> str:
        """A hint to append to error messages if the Hub rejected the user's access token, or else ""."""
        return f"; {self._rejection}" if self._is_token_rejected else ""

    @property
    def _rejection(self) -> str:
        return f"{self._endpoint} rejects your access token (from HF_TOKEN or `hf auth login`), which may have expired"

    def send(self, request: Callable[[dict[str, str]], T]) -> T:
        """Call ``request`` with the HTTP headers to send. If the Hub rejects the access token, retry once without it."""
        headers = self._headers()
        try:
            return request(headers)
        except Exception as error:  # The error types depend on the HTTP client that `huggingface_hub` uses.
            if status_of(error) != HTTPStatus.UNAUTHORIZED or not _had_token(error):
                raise
        self._is_token_rejected = True
        warn_once(self._warn, f"{self._rejection}; continuing without it, which works for public models")
        return request(self._headers())

    def _headers(self) -> dict[str, str]:
        from huggingface_hub import constants, utils  # noqa: PLC0415 - too large for the daemon

        # Telemetry is disabled, because `huggingface_hub` would otherwise make an extra request for a list of coding
        # agents, to detect whether it runs inside one. Setting the environment variable instead would have no effect
        # after the import, and the programs that `meshd launch` starts would inherit it.
        constants.HF_HUB_DISABLE_TELEMETRY = True
        headers = utils.build_hf_headers(token=False if self._is_token_rejected else None)
        return {**headers, "user-agent": USER_AGENT}


def _had_token(error: Exception) -> bool:
    """Return whether the failed request carried the access token, which a redirect to another host removes."""
    response = getattr(error, "response", None)
    return response is not None and response.request.headers.get("authorization", "").startswith("Bearer ")


@lru_cache(maxsize=16)
def warn_once(warn: Callable[[str], None], text: str) -> None:
    """Call ``warn`` only once per text, since one pull may open several repositories."""
    warn(text)
