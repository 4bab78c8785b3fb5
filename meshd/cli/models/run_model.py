"""`meshd run`, which finds or starts this device's node, downloads and loads a model, and starts a chat.

Responses and the model menu go to stdout. Everything else goes to stderr.
"""

from __future__ import annotations

import os
import re
import select
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Annotated, Final

import typer

from meshd import user_text
from meshd.cli.chat import ask
from meshd.cli.chat.conversation import response_format
from meshd.cli.chat.images import accepts_images, with_images
from meshd.cli.install import add_engine
from meshd.cli.models import draft_head, sibling, too_large
from meshd.cli.models.choices import (
    ModelChoice,
    Resources,
    choices,
    engine_for_download,
    refusal_of,
    require_engine,
    short_text,
    size_text,
)
from meshd.cli.pulling import pull
from meshd.cli.shared import background, embedders
from meshd.cli.shared.bring_up import bring_up
from meshd.cli.shared.common import (
    Json,
    NodeUrl,
    StateDir,
    TimeLeft,
    connect_with_fallbacks,
    plain_table,
    show,
    state_dir,
    stdin_text,
    text_of,
    typed,
    warn,
)
from meshd.cli.shared.kv_type import KvTypeOption
from meshd.cli.shared.own_node import DISCOVERY_S
from meshd.cli.shared.reach import foreign_urls, ran_here, reach, returning
from meshd.cli.shared.reports import hive_of, listed_in, peers_of, status_of
from meshd.cli.shared.seen_room import SeenRoom
from meshd.client import Client, NoEntry, RequestFailed
from meshd.errors import DoesNotFit, LocalError, MeshdError, StoreMissing, UsageError
from meshd.hosting.sized_model import SizedModel
from meshd.inference.engines import ENGINES
from meshd.models.catalog import BUILT_IN, MENU, CatalogEntry, listed, row_of, vision_gguf_name
from meshd.models.dtypes import DTYPES, SAFETENSORS
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.names import ascii_name, find_model, is_imported, without_host
from meshd.models.presets import has_presets
from meshd.models.storage.store import LocalModel, StoredModel
from meshd.models.typed_names import label, note_typed
from meshd.planning.first_answer import Estimator, WaitPhase, of_pull
from meshd.planning.footprint import cut_note
from meshd.planning.verdict import Shortage, TooLarge, judge
from meshd.status.documents import PeersDocument
from meshd.status.model import ModelState
from meshd.system.state_folder import LOG_FILE
from meshd.vocabulary import MB, Capability, is_model_name, stored_name

_POLL_S: Final = 0.2
_STDIN_TIMEOUT_S: Final = 1.0
# This is the default limit on a response's length. It is large enough to include reasoning tokens.
_MAX_TOKENS: Final = 2048


def run(
    model: Annotated[
        str | None,
        typer.Argument(help="qwen3-4b, org/name[:Q4_K_M] or a Hugging Face URL, a folder, or a .gguf file."),
    ] = None,
    question: Annotated[
        list[str] | None, typer.Argument(help="Respond to this prompt and exit. It can also be piped in.")
    ] = None,
    max_tokens: Annotated[int | None, ask.MAX_TOKENS_OPTION] = None,
    temperature: Annotated[float | None, ask.TEMPERATURE_OPTION] = None,
    system: ask.System = None,
    seed: ask.Seed = None,
    show_route: ask.ShowRoute = False,
    answer_format: Annotated[
        str | None, typer.Option("--format", metavar="json", help="Respond in JSON. Takes json or a JSON schema.")
    ] = None,
    keep_alive: Annotated[
        str | None,
        typer.Option(
            "--keepalive", "--keep-alive", metavar="TIME", help="Unload the model after this idle time: 5m, 0."
        ),
    ] = None,
    here: Annotated[
        bool, typer.Option("--here", help="Serve the model on this device only, not in the whole room.")
    ] = False,
    from_disk: Annotated[
        bool,
        typer.Option(
            "--from-disk", help="If the model is too large for the room's memory, run the rest slowly from disks."
        ),
    ] = False,
    kv_type: KvTypeOption = None,
    join: Annotated[
        str | None,
        typer.Option(
            "--join",
            metavar="HOST:PORT",
            help="The address of another meshd device to join. Ignored if meshd already runs here.",
        ),
    ] = None,
    url: NodeUrl = None,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Chat with a model, or send it one prompt. Without arguments, list the models that fit.

    The model is added to the room's model list, so its layers are spread over the devices. If necessary, it is
    downloaded and this device's node is started. The node runs in the background until `meshd stop`.

    A single argument that contains a space is a prompt for the room's model."""
    name, piped, said = _arguments(model, question or [])
    asked = bool(piped or said)
    if as_json and (name is not None or asked):
        raise UsageError("--json only applies to `meshd run` without arguments; POST /chain returns a response as JSON")
    messages = ask.opening(system)
    options = _options(answer_format, keep_alive)
    with ExitStack() as stack:
        launch = Launch(stack, state_dir(state), foreign_urls(url, state), ["--join", join] if join else [])
        if name is None and not asked and (name := _offer(launch, as_json=as_json)) is None:
            return
        if name and name.isdigit():
            name = _numbered(launch.choices()).get(name, name)
        given = name
        try:
            client, name = launch.serve(given, here=here, from_disk=from_disk, kv_type=kv_type or "")
        except UsageError as error:
            if name and name.isalpha() and question:
                raise UsageError(
                    f"{error.message} (to send a prompt without naming a model, put it in quotes)"
                ) from None
            raise
        shown = label(name, given or name)
        if keep_alive is not None:
            _order_keep_alive(client, name, keep_alive)
        if not url:
            folder = state_dir(state)
            client = stack.enter_context(connect_with_fallbacks(background.own_url(folder), folder)[0])
        if task := embedders.tasks_in(client).get(name):
            embedders.use(client, launch.url, shown, task, "\n\n".join(filter(None, [piped, said])), keep_alive)
            return
        # The synthetic test model never stops by itself, so it gets a lower limit.
        limit = max_tokens or (ask.ASK_TOKENS if is_hash_model(name) else _MAX_TOKENS)
        if temperature is None and not asked:
            temperature = ask.chat_temperature(client, name)
        body = {
            "model": name,
            "max_tokens": limit,
            "seed": seed,
            "temperature": temperature,
            **options,
        }
        if asked:
            content = with_images(said, partial(accepts_images, client, name), before=piped)
            ask.reply(client, messages, content, body, show_route=show_route)
        elif _at_terminal():
            _note(f"{shown} is ready. /help lists the commands, Ctrl-D ends the chat")
            ask.converse(client, messages, body, show_route=show_route)
        else:
            _note(f"{shown} is ready")


def _options(answer_format: str | None, keep_alive: str | None) -> dict[str, object]:
    """Validate ``--format`` and ``--keepalive`` before any download, and return them as request fields."""
    options: dict[str, object] = {}
    if answer_format:
        options["response_format"] = response_format(answer_format)
    if keep_alive is not None:
        try:
            user_text.parse_keep_alive(keep_alive)
        except ValueError as error:
            raise UsageError(f"--keepalive: {error}") from None
        options["keep_alive"] = keep_alive
    return options


def _order_keep_alive(client: Client, name: str, keep_alive: str) -> None:
    """Set how long an idle model stays loaded, through the admin endpoint.

    A node with one model ignores the keep-alive of an ordinary request.
    """
    try:
        client.post("/admin/keep-alive", {"model": name, "keep_alive": keep_alive})
    except RequestFailed as error:  # The node is too old for this endpoint, or the API key has no admin rights.
        warn(f"--keepalive may have no effect: {error.message}")


def _note(text: str) -> None:
    typer.echo(text, err=True)


def _at_terminal() -> bool:
    return sys.stdin is not None and sys.stdin.isatty()


def _arguments(model: str | None, words: Sequence[str]) -> tuple[str | None, str, str]:
    """Return the model's name (None if not given), the text piped to stdin, and the prompt."""
    if model is not None:
        model = user_text.unquoted(text_of(model, "MODEL").strip())
        if not words and (model == "-" or (len(model.split()) > 1 and not _is_path(model))):
            return _arguments(None, [model])
    if words and not "".join(words).strip():
        raise UsageError("QUESTION is empty: give a prompt, or leave it out to chat")
    question = text_of(" ".join(word for word in words if word != "-" or len(words) > 1), "QUESTION")
    expected = list(words) == ["-"]
    piped = expected or (sys.stdin is not None and not _at_terminal() and ((model and not words) or _has_input()))
    text = stdin_text().strip() if piped else ""
    if expected and not text:
        raise UsageError("standard input is empty: give a prompt")
    return model, text, question


def _is_path(text: str) -> bool:
    return bool(re.match(r"(~|\.{1,2}|[A-Za-z]:)[/\\]|/.*\.gguf$", text)) or os.path.exists(text)  # noqa: PTH110 - Unlike pathlib, os.path never raises here.


def _has_input() -> bool:
    """Return whether stdin has data or is at EOF. ssh and process managers leave it open without sending anything."""
    with suppress(OSError, ValueError):  # `select` does not support pipes on Windows, so input is assumed there.
        if not select.select([sys.stdin], [], [], _STDIN_TIMEOUT_S)[0]:
            _note(f"standard input is ignored: no data arrived within {_STDIN_TIMEOUT_S:g} s")
            return False
    return True


def _offer(launch: Launch, *, as_json: bool) -> str | None:
    """Print the menu of models. At a terminal, return the name of the model that the user picks."""
    resources, found = launch.resources(), launch.choices()
    rows = [
        {
            "": str(i),
            "model": each.name,
            "weights": size_text(each.size_mb) if each.size_mb else None,
            "fits": each.fits,
            "note": each.note,
        }
        for i, each in enumerate(found, 1)
    ]
    show(lambda: [asdict(each) for each in found], lambda _: plain_table(rows), as_json=as_json, watch=False)
    if as_json:
        return None
    typer.echo(f"\n{resources.summary()}")
    if resources.engines == {"torch"}:
        typer.echo("After `meshd install gguf` most of these models take a third of the memory.")
    if not (_at_terminal() and sys.stdout.isatty()):
        typer.echo("`meshd run MODEL` starts a model. `meshd search WORDS` finds more, also on huggingface.co.")
        return None
    numbered = {"": _first(found), **_numbered(found)}
    try:
        while (said := typed(lambda _: input(f"Number or name [{numbered['']}]: ")).strip()) not in numbered:
            if not said.isdigit():
                return said
    except EOFError:
        typer.echo()
        return None
    return numbered[said]


def _numbered(found: Sequence[ModelChoice]) -> dict[str, str]:
    return {str(i): each.name for i, each in enumerate(found, 1)}


def _first(found: Sequence[ModelChoice]) -> str:
    return next((each for each in found if each.runs), found[0]).name


class Launch:
    """Downloads and loads a model on the node at the `foreign` URLs, or by default on the state folder's node."""

    def __init__(self, stack: ExitStack, folder: Path, foreign: Sequence[str], flags: Sequence[str]) -> None:
        self._stack, self._folder, self._foreign, self._flags = stack, folder, foreign, flags
        self._settings, self._store = background.settings(folder, flags), background.store(folder)
        self._from_disk = False  # This is true once the user has agreed to run the model partly from disk.
        self._may_offer_disk = False
        self._kv_type = ""
        found = reach(foreign, folder)
        self._client = stack.enter_context(found) if found else None
        if flags and found:
            _note("--join is ignored, because the node is already running: `meshd stop` stops it")

    @property
    def url(self) -> str:
        """The node's address."""
        return self._foreign[0] if self._foreign else background.own_url(self._folder)

    def _own_memories(self, seen: SeenRoom, engine: str) -> Capability | None:
        """Estimate the memory that this device's node will advertise for a model that uses `engine`.

        Return None if the node's current advertisement can be used.
        """
        from meshd.hosting.replica.placement import cpu_placement

        if not seen.lacks_own_memories:
            return None
        advertised_mb = int(seen.peers.me.capacity_mb) if seen.peers.me else 0
        capacity_mb = advertised_mb or cpu_placement(self._settings, engine).capacity_mb
        if engine in ("", "llama") and ENGINES["llama"].installed:
            capacity_mb += self._gpu_mb
        return Capability(capacity_mb=capacity_mb)

    @cached_property
    def _gpu_mb(self) -> int:
        """The GPU memory, in MB, that this device is expected to have for a GGUF model."""
        import trio

        from meshd.hosting.replica.placement import expected_gpu_mb

        return trio.run(expected_gpu_mb, self._settings, ENGINES["llama"])

    def resources(self) -> Resources:
        """Return the installed engines and a fresh view of the room, for judging which models can run."""
        seen = SeenRoom.ask(self._client, self._settings, self._store.root, is_here=not self._foreign)
        own = cache(partial(self._own_memories, seen))
        engines = {name for name, kind in ENGINES.items() if kind.installed or self._foreign}
        return Resources(engines, seen.own_id, lambda local, engine: seen.room(local, own(engine)), seen.left_out())

    def choices(self, offers: Sequence[CatalogEntry] = MENU) -> list[ModelChoice]:
        stored = {} if self._foreign else {model.spec.name: SizedModel.stored(model) for model in self._store.models()}
        mute = {*self._stored_embedders(), *(embedders.tasks_in(self._client) if self._client else ())}
        served = list(self._peers().models)
        found = choices(self.resources(), served, stored, self._broken(served), offers)
        return [each for each in found if each.name not in mute]

    def _broken(self, served: Sequence[str]) -> dict[str, int | None]:
        """Map each model with layers that no node holds or loads to its size in MB (None if unknown)."""
        if self._client is None:
            return {}
        sizes = {model.model: model.weight_mb for model in status_of(self._client).models}
        hives = [hive for name in served if (hive := hive_of(self._client, name))]
        return {hive.model: sizes.get(hive.model) for hive in hives if hive.model and hive.absent and not hive.idle}

    def serve(self, given: str | None, *, here: bool, from_disk: bool = False, kv_type: str = "") -> tuple[Client, str]:
        """Wait until the model `given` is served, and return a client and the room's name for the model.

        If `given` is None, use the room's model, or a tiny model if the room has none.
        """
        if here and (from_disk or kv_type):
            flag = "--from-disk" if from_disk else "--kv-type"
            raise UsageError(f"{flag} only applies to a model that the whole room serves: leave out --here")
        settings, running = self._settings, self._client is not None
        self._from_disk = from_disk
        self._kv_type = kv_type
        self._may_offer_disk = not (here or self._foreign) and settings.spare_disk_mb != 0
        if not running and (settings.join or settings.next or settings.insecure_lan or settings.mesh_key_path.exists()):
            self._start()  # Start the node before downloading, because the room may already have the model.
        try:
            self._meet_room()
            wanted, digest = self._obtain(self._default() if given is None else given)
            self._check_kv_type(wanted)
        except (MeshdError, KeyboardInterrupt):
            if not running and self._client is not None:
                background.stop(self._folder)
            raise
        if given is not None and not self._foreign:
            note_typed(self._store.root, wanted, given, self._folder)
        client = self._client or self._start()
        if not running:
            _note(f"this device's node runs at {background.own_url(self._folder)} until `meshd stop`")
            _note(f"its log: {self._folder / LOG_FILE}")
        try:
            stored = None if self._foreign else self._store.find(wanted)
        except StoreMissing as error:  # The room's other devices may still be able to serve the model.
            stored = None
            _note(error.message)
        if stored and (note := cut_note(stored.planned_spec, stored.stride)):
            _note(note)
        try:
            name = self._bring_up(client, wanted, digest, here=here, named=given is not None)
        except NoEntry:
            if self._foreign or background.find(self._folder) is not None:
                raise
            raise LocalError(f"the node has exited: {background.last_error(self._folder)}") from None
        if not self._foreign:
            sibling.fetch_if_faster(name, self._peers(), status_of(client), self._store)
        return client, name

    def _check_kv_type(self, wanted: str) -> None:
        """Reject a KV cache type that the stored model does not support, before starting a node for it."""
        if self._kv_type and not self._foreign and (stored := self._store.find(wanted)):
            LocalModel.stored(stored).check_kv_type(self._kv_type)

    def _bring_up(self, client: Client, wanted: str, digest: str, *, here: bool, named: bool) -> str:
        """Load the model, and return the room's name for it.

        Only the room knows for certain whether a model fits, so running from disk is offered only after the room
        rejects the model.
        """
        if not self._from_disk:
            try:
                return bring_up(client, wanted, digest, here=here, named=named, kv_type=self._kv_type)
            except DoesNotFit as refusal:
                too_large.require_consent(wanted, self._overflow(wanted), refusal)
        elif overflow := self._overflow(wanted):
            _note(overflow.words())
        return bring_up(client, wanted, digest, here=here, named=named, from_disk=True, kv_type=self._kv_type)

    def _overflow(self, wanted: str) -> too_large.Overflow | None:
        from meshd.hosting.model import named

        local = named(replace(self._settings, model=wanted), self._store) if self._may_offer_disk else None
        if local is None:
            return None
        return too_large.of_model(local, self.resources().verdict(SizedModel.of(local)))

    def _start(self) -> Client:
        self._client = self._stack.enter_context(background.start(self._folder, self._flags).client())
        return self._client

    def _peers(self) -> PeersDocument:
        return peers_of(self._client) if self._client else PeersDocument(None, [])

    def _meet_room(self) -> None:
        """Wait for a newly started node to discover its peers."""
        while self._client and not self._peers().models and status_of(self._client).uptime_s < DISCOVERY_S:
            time.sleep(_POLL_S)

    def _default(self) -> str:
        from meshd.hosting.lifecycle import kept_models

        peers = self._peers()
        listed = returning(self._folder) if self._client is None else list(listed_in(self._client) or ())
        served = peers.models
        own = [model.model for model in peers.me.models] if peers.me else []
        ran = ran_here(self._folder)
        known = [
            *own,  # These are in the node's order of preference for requests that name no model.
            *(name for name in listed if name in served),
            *served,
            *self._settings.models,
            *sorted(kept_models.read(self._settings), key=lambda name: -ran.get(name, 0)),
            *listed,
        ]
        mute = embedders.tasks_in(self._client) if self._client else self._stored_embedders()
        # Default to the smallest model, because the user has not agreed to a long download.
        smallest = [row for row in MENU if row.name == BUILT_IN]
        name = next((each for each in known if each not in mute), None) or _first(self.choices(smallest))
        _note(f"using {name}")
        return name

    def _stored_embedders(self) -> set[str]:
        return set() if self._foreign else {model.name for model in self._store.models() if model.embedder}

    def _pulled_elsewhere(self, name: str) -> str | None:
        """Return the room's name for a model that some node stores but no node serves, or None."""
        if self._client is None or (listed := listed_in(self._client)) is None:
            return None
        known = [model.get("full_name", model["id"]) for model in self._client.get("/v1/models")["data"]]
        failed = {row.name for row in listed.values() if row.state == ModelState.FAILED}
        return find_model(name, [each for each in known if each not in failed])

    def _obtain(self, given: str) -> tuple[str, str]:
        """Resolve the model that the user asked for, downloading it if no node has it.

        Return the name that the node should load, and the model's digest if this download determined it (otherwise "").
        """
        from meshd.models.sources.paths import is_on_disk

        if is_hash_model(given):
            parse_hash_model(given)
            return given, ""
        base, at, dtype = given.rpartition("@")
        base, suffix = (base, at + dtype.lower()) if at and dtype.lower() in SAFETENSORS else (given, "")
        served = self._peers().models
        named = is_model_name(ascii_name(without_host(base))) and not is_on_disk(base)
        if named and (name := find_model(base + suffix, served)):
            return name, ""
        resources = self.resources()
        if self._foreign:
            if not named:
                raise UsageError(
                    f"the node at {self._foreign[0]} takes a model's name: to use a file, "
                    "first import it with `meshd pull` on that node's device"
                )
            return without_host(base) + suffix, ""
        model = self._store.find(self._store.name_of(base)) if named else None
        if model and suffix and listed(base) and model.spec.dtype not in SAFETENSORS:
            model = None  # A short name with a dtype suffix refers to the safetensors checkpoint.
        # The room's model takes precedence over a file imported from another program.
        yields = model is None or is_imported(model.name)
        if yields and named and (name := self._pulled_elsewhere(base + suffix)) and not (model and model.name == name):
            return name, ""
        pulled = model is None
        if model is None:
            wanted = base + suffix if listed(base) else base
            if named and not suffix and resources.engines != {"torch"}:
                wanted = vision_gguf_name(wanted)
            self._check_source(wanted, resources, [*served, *self._store.names()])
            accept = partial(self._accept_file if is_on_disk(wanted) else self._accept, base)
            time_left = self._time_left()
            model = pull.fetch(
                wanted, self._store, accept=accept, reuse=True, state=self._folder, for_answer=True, time_left=time_left
            )
        engine = DTYPES[model.spec.dtype].engine
        require_engine(self._with_engine(self.resources(), engine), model.name, engine)
        if suffix and model.spec.dtype not in SAFETENSORS:
            raise UsageError(f"{model.name} is a GGUF, whose quantisation is fixed: leave out {suffix}")
        self._fetch_head(model)
        twins = [name for name, its in served.items() if its.digest == model.spec.digest]
        if suffix:
            return model.name + suffix, ""
        # Do not substitute another name that serves the same weights, because each name may have its own default
        # settings.
        if has_presets(self._store, model.spec.digest):
            twins = []
        return next(iter(twins), model.name), model.spec.digest if pulled and self._settings.dtype == "auto" else ""

    def _fetch_head(self, model: StoredModel) -> None:
        """Download the model's draft head for speculative decoding, if it is missing and the node would use it.

        The settings come from the running node if there is one, because its command-line flags are not saved in any
        file.
        """
        node = status_of(self._client) if self._client else self._settings
        if node.draft == "auto" and not node.offline:
            draft_head.fetch_if_missing(model, self._store)

    def _time_left(self) -> TimeLeft:
        """Return a function that estimates, during a pull, the time until the model can serve requests."""
        estimator = Estimator()

        @cache
        def own_mb() -> float:
            resources = self.resources()  # This is evaluated lazily, because the pull may install the engine.
            return resources.room().only(resources.own_id).weights_mb

        def left_s(stage: WaitPhase) -> float | None:
            return estimator.left_s("pull", of_pull(stage, own_mb()), time.monotonic())

        return left_s

    def _check_source(self, given: str, resources: Resources, known: Sequence[str]) -> None:
        """Reject a model that has no source or cannot run here. This check does not contact the model's source."""
        from meshd.models.download.other_stores import find_elsewhere
        from meshd.models.sources.paths import is_on_disk
        from meshd.models.sources.table import recognise

        base = stored_name(given)
        found = None if is_on_disk(given) else find_elsewhere(given, quantised=resources.engines != {"torch"})
        local = found.gguf if found else recognise(given, known=known, room_mb=resources.room().weights_mb).local
        # An engine must be installed first, because it determines which format to download.
        resources = resources if resources.engines else self._with_engine(resources, "auto")
        if found is not None and found.gguf:
            self._accept(base, True, found.size_bytes)
        elif (row := listed(base)) is not None:
            if alike := next((name for name in known if row_of(name) == row), None):
                _note(f"{given} is not here yet, but {alike} is: `meshd run {alike}` needs no download")
            gguf = not row.checkpoint_mb or (base == given and resources.engines != {"torch"})
            self._accept(base, gguf, row.size_mb(gguf=gguf) * MB)
        if self._settings.offline and not local:
            raise LocalError(
                f"no node has {base}, and the setting `offline` forbids downloads: run `meshd pull {base}`"
            )

    def _accept(self, name: str, gguf: bool, size_bytes: int) -> None:
        """Check before a download that the model can run, and raise if not. Install the missing engine of a model that fits."""
        resources = self.resources()
        engine = engine_for_download(resources, gguf=gguf)
        model = SizedModel.estimated(name, size_bytes, engine)
        if verdict := _shortage_of_memory(resources, name, model):
            refusal = refusal_of(resources, name, model, verdict)
            if engine != "llama" or not self._takes_from_disk(name, verdict, refusal):
                require_engine(resources, name, engine)
                raise refusal
        require_engine(self._with_engine(resources, engine), name, engine)

    def _takes_from_disk(self, name: str, verdict: TooLarge, refusal: DoesNotFit) -> bool:
        """Return whether to run a model partly from disk, asking the user if needed. Raises `refusal` if they decline."""
        if self._may_offer_disk and not self._from_disk:
            too_large.require_consent(name, too_large.of_download(verdict, self._store.root), refusal)
            self._from_disk = True
        return self._from_disk

    def _accept_file(self, name: str, gguf: bool, size_bytes: int) -> None:
        """Accept a local file even if it is too large, since it needs no download and can run once another device joins."""
        resources = self.resources()
        engine = engine_for_download(resources, gguf=gguf)
        verdict = _shortage_of_memory(resources, name, SizedModel.estimated(name, size_bytes, engine))
        if verdict and not self._from_disk:
            _note(f"the room is at least {short_text(verdict)} for this file; `meshd invite` adds a device's memory")
            _note("the model is stored now, and loads by itself when another device joins")
        require_engine(self._with_engine(resources, engine), name, engine)

    def _with_engine(self, resources: Resources, engine: str) -> Resources:
        """Install a missing engine, unless automatic installation is not allowed on this device."""
        from meshd.hosting.engine_supply import forbidden

        if engine in resources.engines or forbidden(self._settings):
            return resources
        _note("the inference engine for this model is missing; installing it")
        add_engine(ENGINES[engine].choice if engine in ENGINES else engine, self._settings)
        return self.resources()


def _shortage_of_memory(resources: Resources, name: str, model: SizedModel) -> TooLarge | None:
    """Return the room's memory shortage for a new model, or None if the model fits.

    A lack of disk space only prints a note, since the disks may hold part of an earlier download.
    """
    verdict = resources.verdict(model)
    if isinstance(verdict, TooLarge) and verdict.cause is Shortage.DISK:
        _note(f"the room may be {short_text(verdict)} for {name}: `meshd rm NAME` frees some")
    in_memory = judge(resources.room(model).with_ample_disks(), model.sizes)
    return in_memory if isinstance(in_memory, TooLarge) else None
