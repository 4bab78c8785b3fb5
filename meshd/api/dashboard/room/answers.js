// Tracks the routes of recent requests, from the event log and the chat's streams. The diagram highlights one of them.

import { $, count, el, keyed, ms, patch, pick, range } from "../dom.js";
import { showPicture } from "./picture.js";
import { reuseWords } from "./prompts.js";

const KEPT = 12;
const STALE_MS = 180000; // Requests go stale after this long, because a failed request logs no final event.
const MODES = {
  cold: "first route",
  scout: "new route",
  exploit: "measured route",
  pinned: "chosen route",
  "greedy-fallback": "fallback route",
};
const answers = new Map(); // Requests are indexed by session id, oldest first.
let view = null;
let picked = null; // Null selects the newest request.

export const nameOf = (node) => view?.devices.find((peer) => peer.node_id === node)?.name ?? String(node ?? "?").slice(0, 8);
const idOf = (name) => view?.devices.find((peer) => peer.name === name)?.node_id ?? name;

export function showRoom(current) {
  view = current;
  redraw();
}

function answerOf(session) {
  if (!answers.has(session)) {
    answers.set(session, { session, model: "", hops: [], recoveries: [], running: true, at: Date.now() });
    if (answers.size > KEPT) answers.delete([...answers.values()].find((answer) => !answer.listener)?.session);
  }
  return answers.get(session);
}

// Records what the chat's stream reports. `facts.listener` gets the answer after each change, until it is set to null.
export function report(session, facts) {
  const answer = Object.assign(answerOf(session), facts);
  answer.listener?.(answer);
  picked = null;
  redraw();
}

export function hear(event) {
  const apply = pick(EVENTS, event.ev, null);
  if (!apply || !event.session) return;
  const answer = answerOf(event.session);
  apply(answer, event);
  answer.listener?.(answer);
  redraw();
}

// The chat's stream may be ahead of the log, so an event never undoes what is known.
const EVENTS = {
  route(answer, { mode, signature }) {
    const [model, steps = ""] = String(signature).split("|"); // model|n1[0:15]->n2[15:30]
    const matches = steps
      .split("->")
      .map((step) => /^(.*)\[(\d+):(\d+)\]$/.exec(step))
      .filter(Boolean);
    const hops = matches.map(([, name, start, end]) => ({ node: idOf(name), name, layers: [Number(start), Number(end)] }));
    Object.assign(answer, { mode }, answer.hops.length ? {} : { model, hops });
  },
  failover(answer, { swaps = [] }) {
    if (answer.running) answer.hops = swaps.reduce(swapped, answer.hops);
  },
  recovered(answer, event) {
    if (answer.running) answer.recoveries.push({ ...event, from: nameOf(event.from), to: nameOf(event.to) });
  },
  reading(answer) {
    answer.at = Date.now();
  },
  cancelled(answer) {
    answer.running = false;
  },
  answer(answer, event) {
    const { route, recoveries, tokens, timings, mode } = event;
    Object.assign(answer, { hops: route, recoveries, tokens, timings, mode, reuse: reuseWords(event), running: false });
  },
};

function swapped(hops, { layers, from, to }) {
  const kept = hops.filter((hop) => hop.layers[1] <= layers[0] || hop.layers[0] >= layers[1] || hop.node !== from);
  return [...kept, { node: to, name: nameOf(to), layers }].sort((a, b) => a.layers[0] - b.layers[0]);
}

function redraw() {
  if (!view) return;
  const list = [...answers.values()].reverse().filter((answer) => answer.model === view.model && answer.hops.length);
  for (const answer of list) if (!answer.listener && Date.now() - answer.at > STALE_MS) answer.running = false;
  const shown = list.find((answer) => answer.session === picked) ?? list.find((answer) => answer.listener) ?? list[0];
  keyed(
    $("answer-list"),
    list,
    (answer) => answer.session,
    makeRow,
    (row, answer) => fillRow(row, answer, answer === shown),
  );
  showPicture(view, shown);
}

function makeRow({ session }) {
  const click = () => {
    picked = picked === session ? null : session;
    redraw();
  };
  return el("li", {}, el("button", { class: "answer", "data-close": true, on: { click } }));
}

function fillRow({ firstElementChild: button }, answer, shown) {
  button.setAttribute("aria-pressed", shown);
  patch(button, [
    el("b", { class: "way-words" }, answer.hops.map((hop) => `${hop.name} ${range(hop.layers)}`).join(" → ")),
    el("span", { class: "muted" }, figures(answer)),
    answer.reuse && el("span", { class: "muted" }, `prompt of ${answer.reuse}`),
    ...answer.recoveries.map((each) => el("span", { class: "muted" }, recovery(each))),
  ]);
}

function figures({ running, timings, tokens, mode = "forwarded" }) {
  if (running) return "running …";
  if (!timings) return "not finished";
  const speed = [...speedWords(timings), `first token after ${ms(timings.ttft_ms)}`].join(", ");
  return `${count(tokens, "token")}, ${speed}, ${pick(MODES, mode, mode)}`;
}

// Describes the decode speed and the number of accepted draft tokens, which does not reflect output quality.
export function speedWords({ tokens_per_s, accepted_tokens }) {
  const drafts = accepted_tokens ? [`${count(accepted_tokens, "token")} sped up by speculative decoding`] : [];
  return [`${tokens_per_s.toFixed(1)} tokens/s`, ...drafts];
}

const recovery = ({ from, to, reason, layers, stall_ms, exact }) =>
  `${from} dropped out (${reason}): ${to} took over layers ${range(layers)} after ${ms(stall_ms)}${exact === false ? ", output may differ slightly" : ""}`;
