// Streams one answer into a turn of a chat. Waits for a model that is loading, and drops old turns that exceed the context.

import { report, speedWords } from "../room/answers.js";
import { count, ms, pick } from "../dom.js";
import { ApiError, eventsOf, post } from "../http.js";
import { BROKEN, TOO_LONG } from "./translator.js";

const RETRY_MS = 1000;
const STALLED_MS = 10 * 60 * 1000; // Give up after this long without progress.
const LOSSES = { slow: "was slow", drain: "handed over", full: "was full" };
const WAITING = "waiting for the model";

// job: {turn, earlier, settings, signal, status, changed}. `status` returns the room's status for the model, and `changed` is
// called after each change of the turn. Never throws: a failure becomes `turn.error` and `turn.errorCode`.
export async function complete(job) {
  try {
    await withRetries(job);
  } catch (error) {
    if (job.signal.aborted) job.turn.note = "stopped";
    else if (error instanceof ApiError) Object.assign(job.turn, { note: "", error: error.message, errorCode: error.code ?? "" });
    else Object.assign(job.turn, { note: "", error: BROKEN, errorCode: "connection_lost" });
  }
}

// Whether the answer lost its connection or never ended, as opposed to being complete, stopped, edited or refused.
export const isCutOff = ({ error, errorCode, speed, note }) =>
  error ? errorCode === "connection_lost" : !speed && !["stopped", "edited"].includes(note);

async function withRetries(job) {
  const { turn } = job;
  const kept = job.earlier.filter(isKept);
  if (isComing(job.status())) turn.note = WAITING;
  job.changed();
  let dropped = 0;
  let waiting = { mark: null };
  for (;;) {
    try {
      const files = kept.slice(0, dropped).flatMap((each) => each.files.map(({ name }) => ` and ${name}`));
      const omitted = dropped > 0 && `${count(dropped, "earlier message")}${files.join("")} left out to fit the context window`;
      const cut = await stream(job, requestOf(job, kept.slice(dropped)));
      turn.note = [omitted, cut].filter(Boolean).join(" · ");
      return;
    } catch (error) {
      if (error.code === "context_length_exceeded" && dropped < kept.length) {
        dropped += Math.ceil((kept.length - dropped) / 2);
        continue;
      }
      if (error.code === "context_length_exceeded" && turn.files.length) error.message = `${TOO_LONG} (${error.message})`;
      const mark = `${error.message} ${job.status()?.progress}`;
      if (mark !== waiting.mark) waiting = { mark, since: Date.now() };
      if (turn.answer || turn.reasoning || !passes(error, job.status()) || Date.now() - waiting.since > STALLED_MS) throw error;
      turn.note = error.code === "busy" ? "the room is busy, waiting" : WAITING;
      job.changed();
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}

// Unanswered messages are omitted from the history, unless they have an attachment that a later message may refer to.
const isKept = ({ answer, files, pictures, error, errorCode }) =>
  answer || (files.length > 0 && !(error && (pictures.length || errorCode === "context_length_exceeded")));

const isComing = (status) => ["loading", "idle"].includes(status?.kind);

// Returns whether the error is probably temporary.
function passes(error, status) {
  if (error.code === "model_not_found") return status?.kind === "loading"; // The model is still downloading.
  if (!["stage_unavailable", "not_ready"].includes(error.code)) return error.code === "busy";
  return error.fields.pending || "progress" in error.fields || isComing(status);
}

function requestOf({ turn, settings: { system, ...sampling } }, earlier) {
  const message = (role, content) => ({ role, content });
  const messages = [
    ...(system ? [message("system", system)] : []),
    ...earlier.flatMap((each) => [message("user", contentOf(each)), message("assistant", each.answer)]),
    message("user", contentOf(turn)),
  ];
  const seed = Number(turn.seed);
  const options = { include_usage: true, include_route: true };
  return { model: turn.model || undefined, messages, ...sampling, seed, stream: true, stream_options: options };
}

function contentOf({ question, pictures, files }) {
  const documents = files.map(({ name, text }) => `<document name=${JSON.stringify(name)}>\n${text}\n</document>`);
  const text = [...documents, question].filter(Boolean).join("\n\n");
  const parts = pictures.map((url) => ({ type: "image_url", image_url: { url } }));
  return parts.length ? [...parts, { type: "text", text }] : text;
}

// Returns why the answer was cut short, or "".
async function stream({ turn, signal, changed }, request) {
  const listener = (answer) => {
    turn.route = answer.hops.map((hop) => hop.name);
    turn.recoveries = [...answer.recoveries.map(recovery), ...diskNotes(answer)];
    changed();
  };
  let session, finish, tokens, timings;
  try {
    for await (const chunk of eventsOf(await post("/v1/chat/completions", request, signal))) {
      if (chunk.error) throw new ApiError(chunk.error);
      const {
        model,
        mesh,
        usage,
        choices: [choice],
      } = chunk;
      session = chunk.id.replace("chatcmpl-", "");
      finish ??= choice?.finish_reason;
      tokens ??= usage?.completion_tokens;
      if (mesh && finish) timings = mesh.timings;
      if (mesh) report(session, { model, hops: mesh.route, recoveries: mesh.recoveries, running: !finish, listener });
      Object.assign(turn, { model, note: "" });
      turn.answer += choice?.delta.content ?? "";
      turn.reasoning += choice?.delta.reasoning_content ?? "";
      changed();
    }
  } finally {
    if (session) report(session, { running: false, listener: null, tokens, timings });
  }
  if (tokens === undefined) throw new Error(BROKEN);
  turn.speed = [count(tokens, "token"), ...(timings?.tokens_per_s ? speedWords(timings) : [])].join(" · ");
  if (finish !== "length") return "";
  return tokens === request.max_tokens ? `cut after ${count(tokens, "token")}` : "cut off: the context window is full";
}

function recovery({ from, to, reason, stall_ms, from_disk }) {
  if (reason === "memory") return `${to} has the layers in memory: back to full speed.`;
  const how = from_disk ? ", from its disk, which is slower" : "";
  return `${from} ${pick(LOSSES, reason, "dropped out")}. ${to} took over in ${ms(stall_ms)}${how}.`;
}

// Returns the notices for a response that started on layers served from disk.
function diskNotes({ hops, recoveries }) {
  if (recoveries.some((each) => each.from_disk)) return [];
  return hops.filter((hop) => hop.from_disk).map((hop) => `${hop.name} runs layers from its disk, which is slower.`);
}
