"""The HTTP routes that show and change which models are served: meshd's own, and Ollama's pull, delete, copy and create."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from typing import Any, Final

import trio

from meshd.api.app import Route
from meshd.api.dialects.ollama_create import PULL_FIRST, read_create
from meshd.api.dialects.ollama_fields import read_ollama_json, unread_headers
from meshd.api.fields import Fields, read_json
from meshd.api.http.guards import Right
from meshd.api.http.message import Headers, Request, Response, Writer, dump_json, json_response
from meshd.api.http.sse import NDJSON_HEADERS, padded
from meshd.api.parsing.body import read_keep_alive
from meshd.errors import CallerError, MeshdError, ModelNotFound, ModelRefused
from meshd.gossip.room_list.messages import PullState
from meshd.hosting.lifecycle.situation import Origin
from meshd.hosting.room_list.list_editor import Addition, ListEditor
from meshd.hosting.room_list.room_models import RoomModels
from meshd.models.names import with_tag
from meshd.status.documents import ModelsDocument, to_json
from meshd.vocabulary import KV_TYPES

# A load request waits at most this long before it responds. That is enough to add a model that needs no download to the
# model list.
LOAD_WAIT_S: Final = 2.0
PROGRESS_INTERVAL_S: Final = 0.5
_MAX_NAME_CHARS: Final = 500
_STATUS: Final = {  # This table maps the phases of `meshd pull` to Ollama's status strings.
    **dict.fromkeys(("", "waiting", "download"), "pulling manifest"),
    **dict.fromkeys(("hash", "check"), "verifying sha256 digest"),
}


class ModelRoutes:
    """The routes that show and change which models are served. Changes need the admin right."""

    def __init__(self, editor: ListEditor, models: RoomModels) -> None:
        self._orders = editor.orders
        self._editor = editor
        self._models = models

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [
            Route("GET", "/mesh/models", Right.READ, self._list),
            Route("POST", "/admin/load", Right.ADMIN, self._load),
            Route("POST", "/admin/unload", Right.ADMIN, self._unload),
            Route("POST", "/admin/keep-alive", Right.ADMIN, self._keep_alive),
            Route("POST", "/api/pull", Right.ADMIN, self._pull),
            Route("DELETE", "/api/delete", Right.ADMIN, self._delete),
            Route("POST", "/api/copy", Right.ADMIN, self._copy),
            Route("POST", "/api/create", Right.ADMIN, self._create),
        ]

    async def _list(self, _request: Request, _writer: Writer) -> Response:
        return json_response(to_json(ModelsDocument(self._models.rows())))

    async def _load(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body)
        model = _name(fields, "model")
        from_disk = fields.flag("from_disk")
        kv_type = fields.text("kv_type")
        if kv_type not in ("", *KV_TYPES):
            raise CallerError(f"kv_type must be {' or '.join(KV_TYPES)}", param="kv_type")
        if not fields.flag("room"):
            if kv_type:
                raise CallerError('kv_type is for all devices, so it needs "room": true', param="kv_type")
            if from_disk:
                raise CallerError('from_disk is for all devices, so it needs "room": true', param="from_disk")
            origin = Origin.OWN if fields.get("room") is None else Origin.HERE
            return json_response({"model": await self._orders.load(model, origin)})
        addition = self._editor.add(model, ask=True, digest=_digest(fields), from_disk=from_disk, kv_type=kv_type)
        with trio.move_on_after(LOAD_WAIT_S):
            await addition.done.wait()
        if isinstance(addition.error, CallerError) and addition.error.param == "kv_type":
            self._editor.forget(addition)
            raise addition.error
        return json_response({"model": addition.model.name if addition.model else addition.state.name})

    async def _unload(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body)
        model = _name(fields, "model")
        delete = fields.flag("delete")
        if fields.flag("room"):
            name, unreached = await self._editor.remove(model, delete=delete)
            return json_response({"model": name, "unreached": unreached})
        if delete:
            raise CallerError('delete is for all devices, so it needs "room": true', param="delete")
        return json_response({"model": await self._orders.unload(model)})

    async def _keep_alive(self, request: Request, _writer: Writer) -> Response:
        fields = read_json(request.body)
        model = _name(fields, "model")
        if (keep_s := read_keep_alive(fields, strict=True)) is None:
            raise CallerError('keep_alive must be a time, as in {"keep_alive": "5m"}', param="keep_alive")
        return json_response({"model": self._orders.keep_alive(self._models.served_name(model) or model, keep_s)})

    # --- Ollama -------------------------------------------------------------------------------------------------------

    async def _pull(self, request: Request, writer: Writer) -> Response | None:
        fields = read_ollama_json(request.body)
        streams = fields.flag("stream", default=True)
        name = _ollama_name(fields).removesuffix("@main").removesuffix(":latest")
        addition = self._editor.add(name, ask=False, update=True)
        if streams:
            await writer.start(200, (*NDJSON_HEADERS, *unread_headers(fields)))
            await _stream_progress(addition, writer)
        await padded(writer, lambda _writer: addition.done.wait())
        if addition.error is not None:
            if not addition.ask:
                # The failed download is forgotten, because this client is the only one that needs to see the error.
                self._editor.forget(addition)
            raise _for_ollama(addition.error)
        if not streams:
            return _success(addition.warnings, unread_headers(fields))
        await writer.send(_last_lines(addition.warnings))
        return None

    async def _delete(self, request: Request, _writer: Writer) -> Response:
        fields = read_ollama_json(request.body)
        typed = _ollama_name(fields)
        # Resolve the name as it is displayed to clients, because a displayed Hugging Face name may omit the
        # quantisation.
        listed = self._models.hub_names(list(self._editor.known()))
        name = next((name for name, shown in listed.items() if with_tag(shown) == with_tag(typed)), typed)
        await self._editor.remove(name, delete=True)
        return Response(200, headers=unread_headers(fields))

    async def _copy(self, request: Request, _writer: Writer) -> Response:
        fields = read_ollama_json(request.body)
        await self._editor.copy(_name(fields, "source"), _name(fields, "destination"))
        return Response(200, headers=unread_headers(fields))

    async def _create(self, request: Request, _writer: Writer) -> Response:
        fields = read_ollama_json(request.body)
        streams = fields.flag("stream", default=True)
        creation = read_create(fields)
        try:
            await self._editor.copy(creation.source, _ollama_name(fields), creation.preset)
        except ModelNotFound as error:
            raise ModelNotFound(f"{error.message} ({PULL_FIRST})", param="from") from None
        if not streams:
            return _success(creation.warnings, unread_headers(fields))
        return Response(200, _last_lines(creation.warnings), (*NDJSON_HEADERS, *unread_headers(fields)))


def _success(warnings: Sequence[str], headers: Headers) -> Response:
    """Return the non-streaming response to a successful pull or create request."""
    return json_response({"status": "success", **({"warnings": warnings} if warnings else {})}, headers=headers)


def _last_lines(warnings: Sequence[str]) -> bytes:
    """Return the final NDJSON lines of a successful pull or create stream."""
    return b"".join(_line({"status": status}) for status in (*warnings, "writing manifest", "success"))


async def _stream_progress(addition: Addition, writer: Writer) -> None:
    """Stream a pull's progress twice a second, which also keeps the connection alive.

    The last line of a successful download reports 100%.
    """
    await writer.send(_line({"status": "pulling manifest"}))
    size_bytes = 0
    while True:
        with trio.move_on_after(PROGRESS_INTERVAL_S):
            await addition.done.wait()
        state = addition.state
        if addition.model is not None:
            total = size_bytes or addition.model.size_bytes
            await writer.send(_line(_progress(PullState(state.name, "download", 100, total))))
        if addition.done.is_set() or addition.model is not None:
            return
        size_bytes = state.size_bytes if state.stage == "download" else size_bytes
        if not state.error:
            await writer.send(_line(_progress(state)))


def _progress(state: PullState) -> dict[str, Any]:
    """Return a pull's progress as a line of Ollama's stream.

    Ollama's clients draw one progress bar per ``digest``. The real digest is unknown until the download ends, so a hash
    of the name is used.
    """
    status = _STATUS.get(state.stage, "preparing the model")
    if not state.size_bytes or state.stage not in ("download", "waiting"):
        return {"status": status}
    completed = state.size_bytes * state.percent // 100
    digest = f"sha256:{hashlib.sha256(state.name.encode()).hexdigest()}"
    return {"status": f"pulling {digest[7:19]}", "digest": digest, "total": state.size_bytes, "completed": completed}


def _line(document: dict[str, Any]) -> bytes:
    return dump_json(document) + b"\n"


def _for_ollama(error: MeshdError) -> MeshdError:
    return ModelNotFound(error.message, param="model") if isinstance(error, ModelRefused) else error


def _digest(fields: Fields) -> str:
    if not re.fullmatch(r"([0-9a-f]{32})?", digest := fields.text("digest")):
        raise CallerError("digest must be 32 hexadecimal characters, as `meshd models` shows them", param="digest")
    return digest


def _ollama_name(fields: Fields) -> str:
    """Return the model that an Ollama request names in ``model``, or in ``name`` as older clients do."""
    return _name(fields, "name" if fields.get("name") and not fields.get("model") else "model")


def _name(fields: Fields, key: str) -> str:
    if not 0 < len(model := fields.text(key).strip()) <= _MAX_NAME_CHARS:
        raise CallerError(f'{key} must be a name, as in {{"{key}": "smollm2-135m"}}', param=key)
    return model
