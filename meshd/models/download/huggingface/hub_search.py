"""Quick queries to the Hugging Face Hub's API, to search for models and to describe a repository.

Each query times out after `LIMIT_S` and is not retried. Functions raise ModelNotFound or LocalError.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct

from meshd.errors import LocalError, ModelNotFound
from meshd.models.download.huggingface.hub import default_endpoint
from meshd.models.download.huggingface.hub_choice import choose_gguf, gguf_models, is_projector
from meshd.models.download.huggingface.hub_client import HubClient
from meshd.models.download.huggingface.hub_errors import error_line, status_of
from meshd.models.download.huggingface.proxies import configure_proxies, connection_hint
from meshd.vocabulary import is_model_name

# A query to the Hub times out after this long.
LIMIT_S = 5.0
MAX_RESULTS: Final = 15
_MAX_RESPONSE_BYTES: Final = 16 << 20
# A model's size is estimated as its parameter count times this value, which is the average for Q4_K_M.
_BYTES_PER_WEIGHT: Final = 0.61
_CAPABILITY_BY_TASK: Final = {
    "feature-extraction": "embedding",
    "sentence-similarity": "embedding",
    "text-ranking": "rerank",
}
# A repository with one of these Hub task tags (``pipeline_tag``) is treated as a chat model.
_CHAT_TASKS: Final = (None, "text-generation", "image-text-to-text", "any-to-any")

T = TypeVar("T")

_log = logging.getLogger(__name__)


class _File(Struct, frozen=True):
    rfilename: str
    size: int | None = None


class _Header(Struct, frozen=True):
    total: int | None = None  # The Hub reports the model's parameter count in this field.
    context_length: int | None = None
    chat_template: str | None = None


class HubModel(Struct, frozen=True):
    """A repository as the hub's API describes it. A mirror may leave out all but the ``id``."""

    id: str
    downloads: int = 0
    pipeline_tag: str | None = None
    tags: tuple[str, ...] = ()
    siblings: tuple[_File, ...] = ()
    gguf: _Header | None = None

    @property
    def files(self) -> list[str]:
        return [file.rfilename for file in self.siblings]

    @property
    def licence(self) -> str | None:
        found = (tag.removeprefix("license:") for tag in self.tags if tag.startswith("license:") and tag.isprintable())
        return next(found, None)

    @property
    def capabilities(self) -> list[str]:
        """The model's capabilities, inferred from the repository's task tag, its files and its chat template."""
        if self.pipeline_tag not in _CHAT_TASKS:
            return [_CAPABILITY_BY_TASK[self.pipeline_tag]] if self.pipeline_tag in _CAPABILITY_BY_TASK else []
        template = (self.gguf and self.gguf.chat_template) or ""
        sees = any(map(is_projector, self.files))
        more = {"tools": "tools" in template, "thinking": "think" in template, "vision": sees}
        return ["completion", *(name for name, able in more.items() if able)]

    def weights(self, wanted: str = "") -> tuple[str, int | None]:
        """Return the quantisation tag and the size in bytes of the weights that a pull would download.

        The tag is "" for a safetensors checkpoint. Search results omit file sizes, so for them the size is estimated.
        Raises ModelNotFound.
        """
        models, sizes = gguf_models(self.files), {file.rfilename: file.size or 0 for file in self.siblings}
        tag = choose_gguf(models, wanted, self.id) if models else ""
        files = models[tag] if tag else [name for name in sizes if name.endswith(".safetensors")]
        estimate = int(((self.gguf and self.gguf.total) or 0) * _BYTES_PER_WEIGHT) if not wanted else 0
        return tag, sum(sizes[name] for name in files) or estimate or None


def search_hub(words: Sequence[str]) -> list[HubModel]:
    """Return the supported GGUF repositories whose names contain these words, most downloaded first."""
    query = {"search": " ".join(words), "filter": "gguf", "sort": "downloads", "limit": MAX_RESULTS}
    found = _ask(
        "models", query | {"expand": ["downloads", "gguf", "pipeline_tag", "siblings", "tags"]}, list[HubModel]
    )
    return [model for model in found if is_model_name(model.id) and model.capabilities][:MAX_RESULTS]


def about(repository: str, revision: str = "", endpoint: str | None = None) -> HubModel:
    """Ask the hub about one repository and the sizes of its files."""
    path = f"models/{repository}/revision/{revision or 'main'}"
    return _ask(path, {"blobs": "true"}, HubModel, endpoint, missing=repository)


def _ask(path: str, query: dict[str, Any], kind: type[T], endpoint: str | None = None, missing: str = "") -> T:
    from huggingface_hub import utils  # noqa: PLC0415 - too large for the daemon

    hub, answer = endpoint or default_endpoint(), Future[bytes]()
    configure_proxies(hub)
    client = HubClient(hub, _log.warning)

    def request(headers: dict[str, str]) -> bytes:
        with utils.get_session().stream(
            "GET", f"{hub}/api/{path}", params=query, headers=headers, timeout=LIMIT_S
        ) as response:
            response.raise_for_status()
            body = bytearray()
            for piece in response.iter_bytes():
                body += piece
                if len(body) > _MAX_RESPONSE_BYTES:
                    break
        return bytes(body)

    def get() -> None:
        try:
            answer.set_result(client.send(request))
        except Exception as error:  # noqa: BLE001 - the error types depend on the HTTP client
            answer.set_exception(error)

    # The request runs in a thread, because the client's timeout covers neither DNS nor a response that trickles in.
    threading.Thread(target=get, daemon=True).start()
    try:
        return msgspec.json.decode(answer.result(LIMIT_S), type=kind)
    except TimeoutError:
        raise LocalError(f"{hub} has not answered within {LIMIT_S:g} s") from None
    except msgspec.DecodeError as error:
        raise LocalError(f"{hub} does not answer as the model hub does: {error}") from None
    except Exception as error:  # The error types depend on the HTTP client that `huggingface_hub` uses.
        status = status_of(error)
        if missing and status in (401, 404):
            raise ModelNotFound(
                f"{hub} has no model {missing!r} (or it is private: set HF_TOKEN){client.token_hint}"
            ) from error
        if status is not None:
            raise LocalError(f"{hub} refuses: {error_line(error)}") from error
        raise LocalError(f"{hub} cannot be reached: {error_line(error)}; {connection_hint(hub, error)}") from error
