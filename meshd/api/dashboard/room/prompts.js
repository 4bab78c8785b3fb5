// Shows a progress bar for each running prefill of this node's clients, and the cache hits of the last one.

import { $, count, duration, el, patch, pick, say } from "../dom.js";

const MOST_BARS = 3;
const MISSES = {
  changed: "it differs from an earlier prompt",
  evicted: "cache reuse ended, as the rest of the prompt was no longer cached and had to be processed again",
  no_checkpoint: "cache reuse ended, as the model's state was not saved beyond that point",
  holder_gone: "cache reuse ended, as the device that cached the rest has left or reloaded",
  other_route: "cache reuse ended, as the rest of the prompt is cached on other devices",
};
const number = (value) => value.toLocaleString("en");
let seen = new Set();

// A progress bar appears only on the second update, so that short prefills do not flicker.
export function showPrompts({ reading = [], last_read = [] }) {
  const slow = reading.filter(({ request }) => seen.has(request));
  seen = new Set(reading.map(({ request }) => request));
  $("reading").hidden = slow.length === 0;
  patch($("reading"), [
    ...slow.slice(0, MOST_BARS).flatMap(bar),
    slow.length > MOST_BARS && el("p", {}, `And ${slow.length - MOST_BARS} more.`),
  ]);
  $("last-read").hidden = last_read.length === 0;
  if (last_read.length) say($("last-read"), `Last long prompt: ${reuseWords(last_read.at(-1))}.`);
}

function bar({ tokens, read, cached, eta_s }) {
  const words = [
    `${number(read)} of ${count(tokens, "token")}`,
    cached > 0 && `${number(cached)} reused`,
    eta_s === null ? "waiting" : `about ${duration(eta_s)} left`,
  ];
  return [
    el("p", {}, el("b", {}, "Processing a prompt: "), words.filter(Boolean).join(", ")),
    el("progress", { value: read, max: tokens, "aria-label": "Processing a prompt" }),
  ];
}

export function reuseWords({ prompt_tokens, cached_tokens, cache_miss: miss }) {
  const reused = `${count(prompt_tokens, "token")}, ${cached_tokens ? number(cached_tokens) : "none"} reused`;
  if (!miss) return reused;
  return `${reused}; at token ${number(miss.at)} ${pick(MISSES, miss.reason, `cache reuse ended (${miss.reason})`)}`;
}
