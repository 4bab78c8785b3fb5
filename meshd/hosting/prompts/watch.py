"""Observes one model's requests on the entry node, and reports them on the `PromptBoard` and in the event log."""

from __future__ import annotations

from typing import Any, Final

import trio
from msgspec import UNSET

from meshd.chain.prefix_cache import thresholds
from meshd.chain.report import answer_fields
from meshd.chain.request import Closed, Finished, GenerationRequest, Observation, Observed, Prefilled, Tokens
from meshd.chain.steps import pack_ids
from meshd.directory import Roster
from meshd.eventlog import EventLog
from meshd.hosting.prompts.board import PromptBoard
from meshd.hosting.prompts.history import PastPrompt, PrefixMatch, PromptHistory, holders_of
from meshd.hosting.prompts.time_left import PrefillPace, cost_growth_per_token
from meshd.inference.schedule import ID_BYTES
from meshd.models.sizes.kv_budget import RecurrentSpec, WindowedSpec
from meshd.status.documents import ReadingRow, ReadPrompt, to_json
from meshd.status.prompts import describe_finished_prefill, describe_prefill_progress
from meshd.vocabulary import ModelSpec, SessionId

# The progress of a prefill is first logged after it has run for this long.
FIRST_PROGRESS_LOG_S: Final = 2.0
PROGRESS_LOG_INTERVAL_S: Final = 20.0
# A warning about prefix cache misses is logged after this many consecutive prompts have changed their beginning. Fewer
# changes may just be a user's edits.
PREFIX_BREAKS_BEFORE_WARNING: Final = 3


class PromptWatch:
    """Reports the prefill progress and prefix cache misses of one model's requests.

    ``keep_s`` is the time for which the prefix cache keeps a prompt.
    """

    def __init__(self, spec: ModelSpec, roster: Roster, log: EventLog, board: PromptBoard, *, keep_s: float) -> None:
        self.spec = spec
        self.roster = roster
        self.log = log
        self.board = board
        self.history = PromptHistory(keep_s, needs_checkpoints=isinstance(spec, WindowedSpec | RecurrentSpec))

    def request(self, request: GenerationRequest, events: Observed) -> None:
        """Subscribe to a new request's events, in order to report its progress and outcome."""
        events.subscribe(_WatchedRequest(self, request).take)


class _WatchedRequest:
    """Tracks one request, and logs its prefill progress and its outcome."""

    def __init__(self, watch: PromptWatch, request: GenerationRequest) -> None:
        self._watch = watch
        self._request = request
        self._began = trio.current_time()
        self._line_at = self._began + FIRST_PROGRESS_LOG_S
        self._progress = Prefilled(SessionId(""))
        self._pace: PrefillPace | None = None
        self._read: ReadPrompt | None = None  # This is set when the first token arrives.
        self._tokens = 0
        self._finished = False
        # Cache misses are explained only for long prompts. A resumed request is excluded, because it repeats an earlier
        # prompt.
        self._is_long = len(request.prompt) >= thresholds.EXPLAIN_TOKENS and not request.forced
        self._ids = b""  # Token ids are kept only if the prompt is compared with the history.
        self._like: PrefixMatch | None = None

    def take(self, event: Observation) -> None:
        match event:
            case Tokens():
                self._tokens += len(event.choices)
                self._read = self._read or self._end_prefill(event.cached_tokens)
            case Prefilled():
                self._advance(event)
            case Finished():
                self._finished = True
                self._log_answer(event, self._read or self._end_prefill(event.cached_tokens))
            case Closed() if self._progress.session:
                self._watch.board.hide(self._rows)
                self._remember()
                if event.outcome == "cancelled" and not self._finished:
                    self._log_cancelled()

    def _begin(self) -> None:
        request = self._request
        self._watch.board.show(self._rows)
        if self._is_long and request.sticky and not request.score_prompt:
            self._ids = pack_ids(list(request.prompt))
            self._like = self._watch.history.compare(request.tenant, self._ids, self._began)

    def _advance(self, progress: Prefilled) -> None:
        before = self._progress
        self._progress = progress
        now = trio.current_time()
        if not before.session:
            self._begin()
        if (progress.route, progress.cached) != (before.route, before.cached):
            self._pace = PrefillPace(progress.read, now, slowing=cost_growth_per_token(self._watch.spec))
        elif self._pace is not None and progress.read > before.read:
            self._pace.advance(progress.read, now)
            if now >= self._line_at:
                self._line_at = now + PROGRESS_LOG_INTERVAL_S
                self._log_progress()

    def _rows(self) -> tuple[ReadingRow]:
        progress = self._progress
        tokens = len(self._request.prompt) + len(self._request.forced)
        left_s = self._pace.left_s(tokens, trio.current_time()) if self._pace else None
        row = ReadingRow(
            request=progress.session,
            model=self._watch.spec.name,
            tokens=tokens,
            read=progress.read,
            cached=progress.cached,
            eta_s=left_s and round(left_s, 1),
        )
        return (row,)

    def _end_prefill(self, cached: int) -> ReadPrompt:
        """Record in the node's status that the prefill has finished, and return its summary."""
        watch = self._watch
        like = self._like
        progress = self._progress
        miss = watch.history.miss(like, cached, progress.route, watch.roster.directory, progress.lost) if like else None
        read = ReadPrompt(
            request=self._progress.session,
            model=watch.spec.name,
            prompt_tokens=len(self._request.prompt),
            cached_tokens=cached,
            seconds=round(trio.current_time() - self._began, 2),
            cache_miss=miss or UNSET,
        )
        watch.board.hide(self._rows)
        if self._is_long:
            watch.board.last_read.append(read)
        if like and miss and like.breaks >= PREFIX_BREAKS_BEFORE_WARNING:
            text = (
                f"an app has changed its prompt {like.breaks} times in a row before text that stayed the same, last "
                f"at token {like.same} of {read.prompt_tokens}: everything after that misses the prompt cache"
            )
            self._log("broken_prefix", level="warning", text=text, at=like.same, times=like.breaks)
        return read

    def _remember(self) -> None:
        ids = self._ids if self._read else self._ids[: ID_BYTES * self._progress.read]
        if len(ids) >= ID_BYTES * thresholds.EXPLAIN_TOKENS:
            holders = holders_of(self._progress.route, self._watch.roster.directory)
            breaks = self._like.breaks if self._like else 0
            self._watch.history.keep(PastPrompt(self._request.tenant, ids, holders, trio.current_time(), breaks))

    def _log_progress(self) -> None:
        (row,) = self._rows()
        text = describe_prefill_progress(row)
        self._log("reading", text=text, tokens=row.tokens, read=row.read, cached=row.cached, eta_s=row.eta_s)

    def _log_answer(self, finished: Finished, read: ReadPrompt) -> None:
        fields = answer_fields(finished, self._tokens, self._watch.roster.directory)
        fields["text"] += f"; prompt of {describe_finished_prefill(read)}"
        if read.cache_miss:
            fields["cache_miss"] = to_json(read.cache_miss)
        self._log("answer", **fields, prompt_tokens=read.prompt_tokens, cached_tokens=read.cached_tokens)

    def _log_cancelled(self) -> None:
        prompt = len(self._request.prompt)
        read = prompt if self._read else min(self._progress.read, prompt)
        seconds = trio.current_time() - self._began
        self._log(
            "cancelled",
            text=f"after {seconds:.1f} s, with {read} of {prompt} prompt tokens processed and {self._tokens} generated",
            prompt_tokens=prompt,
            cached_tokens=self._progress.cached,
            read=read,
            tokens=self._tokens,
        )

    def _log(self, event: str, **fields: Any) -> None:
        self._watch.log.emit(event, model=self._watch.spec.name, session=self._progress.session, **fields)
