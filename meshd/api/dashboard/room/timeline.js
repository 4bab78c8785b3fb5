// Renders the full event log in Details, and the latest node joins and failures under the diagram.

import { $, el, keyed, ms, pick, prose, shape } from "../dom.js";

const KEPT = 60;
const HEADLINES = 3;

// This table maps each event to its icon shape and text. `who` returns the name for a node id.
const WORDS = {
  join: ["alive", () => "joined"],
  refute: ["alive", () => "is responding again"],
  suspect: ["suspect", () => "is not responding and may have failed"],
  failed: ["dead", (event) => (event.reason ? `failed: ${event.reason}` : "is dead")],
  left: ["left", () => "left"],
  failover: [
    "suspect",
    (event, who) =>
      (event.swaps ?? [])
        .map(
          (swap) =>
            `layers ${swap.layers?.[0]}..${swap.layers?.[1]}: ${who(swap.from)} ${swap.reason}, ${who(swap.to)} takes over`,
        )
        .join("; "),
  ],
  recovered: [
    "alive",
    (event, who) =>
      `layers ${event.layers?.[0]}..${event.layers?.[1]} moved to ${who(event.to)} after a ${Math.round(event.stall_ms)} ms pause (${event.copied_tokens ?? 0} tokens of the conversation restored from a backup, ${event.replayed_tokens} recomputed)`,
  ],
  conflict: ["error", () => "has the same node ID as another device, probably from a cloned disk; 'meshd doctor' shows how to fix it"],
  quarantine: ["refused", (event) => event.text ?? "refused"],
  admit: ["alive", (event) => `checked ${event.text ?? ""}`],
  ready: [
    "alive",
    (event) =>
      event.layers
        ? `serves layers ${event.layers[0]}..${event.layers[1]}`
        : `serves no layers${event.reason ? `: ${event.reason}` : ""}`,
  ],
  cancelled: ["left", (event) => `had a request cancelled ${event.text}`],
  context_exceeded: ["warning", (event) => event.text ?? ""],
  broken_prefix: ["warning", (event) => `reports that ${event.text}`],
  alone: ["suspect", (event) => event.text ?? ""],
  covered: ["alive", (event) => event.text ?? ""],
  gap_critical: ["error", (event) => event.text ?? ""],
  drain: ["draining", (event) => (event.reason ? `moves its requests to other devices: ${event.reason}` : "accepts requests again")],
  order: ["draining", (event) => `received a command ${event.text}`],
  leaving: ["left", () => "is stopping"],
  stage: ["loading", (event) => event.text ?? ""],
  claim: ["loading", (event) => event.text ?? ""],
};
const QUIET = new Set(["route", "reading", "answer", "listening", "next", "lost"]);
const NEWS = {
  ...Object.fromEntries(["join", "failed", "left"].map((kind) => [kind, WORDS[kind]])),
  recovered: ["alive", (event, who) => `${who(event.to)} took over in ${ms(event.stall_ms)}`],
};
let events = [];

export function showEvent(event, who) {
  if (QUIET.has(event.ev)) return;
  events = [event, ...events].sort((a, b) => b.t - a.t).slice(0, KEPT);
  const keyOf = (each) => JSON.stringify(each);
  const news = events.filter((each) => Object.hasOwn(NEWS, each.ev)).slice(0, HEADLINES);
  keyed($("event-list"), events, keyOf, (each) => row(each, WORDS, who));
  keyed($("news"), news, keyOf, (each) => row(each, NEWS, who));
}

function row(event, table, who) {
  const [state, words] = pick(table, event.ev, ["left", (each) => `${each.ev} ${each.text ?? ""}`]);
  const time = new Date(event.t * 1000).toLocaleTimeString([], {
    hour: "2-digit",
    minute: "2-digit",
    second: "2-digit",
    hourCycle: "h23",
  });
  const about = ["failover", "recovered"].includes(event.ev) ? "" : `${event.name ?? ""} `;
  return el("li", {}, shape(state), el("span", {}, about, prose(words(event, who))), el("time", { class: "muted" }, time));
}
