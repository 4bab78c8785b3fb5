// The Details dialog: the doctor's findings, the facts of each node, and the routing table.

import { $, el, keyed, mb, ms, patch, percent, pick, prose, range, say, shape } from "../dom.js";
import { stateOf } from "./room.js";
import { command } from "../widgets.js";

const ROUTE_STATES = { proven: "measured", unsampled: "not measured", stale: "outdated", decayed: "outdated" };
let routingAt = 0;

export function startDetails() {
  $("details-open").addEventListener("click", () => $("details").showModal());
  setInterval(age, 1000);
}

export function showDetails(room, view) {
  say($("hive"), room.hive.summary);
  say($("seen-from"), `seen from ${room.status.name} (${room.status.state})`);
  say($("room-url"), room.status.room_url ?? "");
  $("room-address").hidden = !room.status.room_url;
  coverage(room.hive);
  findings(room.findings);
  keyed($("node-list"), view.devices, (peer) => peer.node_id, nodeRow, fillNode);
  routing(room.routing, view.model);
}

export function openNodeDetails(node) {
  $("details").showModal();
  for (const row of $("node-list").children) {
    row.open = row.dataset.key === node;
    if (row.open) row.firstElementChild.focus();
  }
}

function findings(list) {
  $("findings").hidden = list.length === 0;
  const make = (finding) =>
    el(
      "li",
      { "data-severity": finding.severity },
      shape(finding.severity),
      el("div", {}, el("p", { class: "what" }), el("p", { class: "remedy" }), command(finding.command)),
    );
  const keyOf = (finding) => `${finding.code} ${finding.nodes} ${finding.command}`;
  keyed($("finding-list"), list, keyOf, make, (item, finding) => {
    patch(item.querySelector(".what"), [el("span", {}, prose(finding.text))]);
    patch(item.querySelector(".remedy"), [el("span", {}, prose(finding.remedy))]);
  });
}

function coverage(hive) {
  const layers = hive.num_layers;
  const segments = hive.stages.map(([start, end, replicas]) => ({ start, end, replicas, words: `× ${replicas}` }));
  const coming = hive.arriving.map(({ layers: [start, end], progress }) => ({
    start,
    end,
    loading: true,
    words: `loading, ${Math.round(progress * 100)} %`,
  }));
  segments.push(...coming);
  for (const [start, end] of hive.missing) {
    const inside = coming.filter((each) => start <= each.start && each.end <= end);
    const ends = [start, ...inside.flatMap((each) => [each.start, each.end]), end];
    for (let i = 0; i < ends.length; i += 2)
      if (ends[i] < ends[i + 1]) segments.push({ start: ends[i], end: ends[i + 1], replicas: 0, words: "missing" });
  }
  segments.sort((a, b) => a.start - b.start);
  const held = (replicas) => (replicas > 1 ? `${replicas} replicas` : "on one device only");
  const told = (each) => `layers ${each.start}..${each.end}: ${each.replicas ? held(each.replicas) : each.words}`;
  keyed(
    $("coverage"),
    segments,
    (each) => `${each.start}-${each.end}`,
    () => el("span"),
    (item, each) => {
      item.style.setProperty("--left", String(each.start / layers));
      item.style.setProperty("--width", String((each.end - each.start) / layers));
      item.dataset.replicas = each.loading ? "loading" : Math.min(2, each.replicas);
      say(item, each.words);
      item.title = told(each);
    },
  );
  const said = segments.map(told).join("; ");
  $("coverage").setAttribute("aria-label", `Layer coverage. ${said || "no model"}`);
}

// --- nodes ---

const nodeRow = () => el("details", {}, el("summary", {}, el("b"), " ", el("span", { class: "muted" })), el("dl"));

function fillNode(row, peer) {
  say(row.querySelector("b"), peer.name);
  say(row.querySelector(".muted"), `${stateOf(peer)}, ${peer.layers ? `layers ${range(peer.layers)}` : "no layers"}`);
  const make = ([name]) => el("div", {}, el("dt", {}, name), el("dd"));
  keyed(
    row.querySelector("dl"),
    nodeFacts(peer),
    ([name]) => name,
    make,
    (item, [, value]) => say(item.lastChild, value),
  );
}

function nodeFacts(peer) {
  const health = peer.status ?? {};
  return [
    ["State", peer.state + (peer.incompatible ? `, ${peer.incompatible}` : "")],
    ["Layers", peer.layers ? `${range(peer.layers)} of ${peer.num_layers}` : null],
    [
      "Verified",
      peer.layers
        ? (peer.admitted === true ? "yes" : peer.admitted === false ? "no" : "not yet") +
          (peer.admission ? `: ${peer.admission}` : "")
        : null,
    ],
    ["Model", peer.model ? `${peer.model}, ${peer.dtype ?? "?"}, arithmetic ${peer.arith ?? "?"}` : null],
    ["All models", peer.models?.length > 1 ? peer.models.map((each) => `${each.model} (${each.state})`).join(", ") : null],
    [
      "Speed",
      peer.layer_ms
        ? `${peer.layer_ms.toFixed(2)} ms per layer${peer.claim_ratio === null ? "" : `, delivers ${Math.round(peer.claim_ratio * 100)} % of that speed`}`
        : null,
    ],
    [
      "Memory",
      health.ram_total_mb
        ? `${mb(health.ram_free_mb)} of ${mb(health.ram_total_mb)} free, capacity ${mb(peer.capacity_mb)}`
        : null,
    ],
    ["KV", health.kv_total_mb ? `${mb(health.kv_used_mb)} of ${mb(health.kv_total_mb)}` : null],
    ["Context backup", health.copies_behind ? `${health.copies_behind} tokens behind` : null],
    [
      "Load",
      `${health.load1 ?? 0}, ${health.queue_depth ?? 0} queued, ${health.in_flight ?? 0} in progress${health.yielding ? ", yielding to other programs" : health.jammed ? ", overloaded" : ""}`,
    ],
    [
      "Power",
      health.on_ac === null || health.on_ac === undefined
        ? null
        : `${health.on_ac ? "mains" : "battery"}${health.battery_pct === null ? "" : `, ${health.battery_pct} %`}${health.temp_c === null ? "" : `, ${health.temp_c} °C`}`,
    ],
    ["Link", [way(peer), link(peer), peer.via && `found by ${peer.via}`].filter(Boolean).join(", ")],
    ["Addresses", [peer.mesh && `mesh ${peer.mesh}`, peer.http].filter(Boolean).join(", ")],
    ["Run", `epoch ${peer.epoch}, incarnation ${peer.incarnation}, engine ${peer.generation}, meshd ${peer.version}`],
    ["Id", peer.node_id],
  ].filter(([, value]) => value);
}

const way = (peer) => (peer.reached_through ? `through ${peer.reached_through}` : peer.behind_nat && "behind NAT");

function link(peer) {
  if (peer.beacon_only) return "detected nearby, but not connected";
  if (peer.one_way) return "one-way";
  if (peer.state === "dead" || peer.state === "left")
    return peer.last_heard_s === null ? "" : `last seen ${Math.round(peer.last_heard_s)} s ago`;
  return peer.rtt_ms === null ? "" : `round trip ${ms(peer.rtt_ms)}`;
}

// --- routing ---

function routing(tables, model) {
  routingAt = Date.now();
  const rows = pick(tables.models, model, {}).candidates ?? [];
  keyed(
    $("routing-rows"),
    rows,
    (arm) => arm.signature,
    routeRow,
    (row, arm) => fillRow(row.cells, arm),
  );
  if (!rows.length)
    $("routing-rows").replaceChildren(
      el("tr", { "data-key": "none" }, el("td", { colspan: "7", class: "muted" }, "no set of devices can run the whole model yet")),
    );
  const config = tables.config ?? {};
  const words = {
    explore_share: "--route-explore-share",
    weight_alpha: "--route-weight-alpha",
    half_life_s: "--route-stats-half-life",
    min_sample_tokens: "--route-min-sample-tokens",
  };
  say(
    $("routing-settings"),
    Object.entries(config)
      .map(([name, value]) => `${pick(words, name, name)} ${value}`)
      .join(" · "),
  );
  age();
}

function routeRow() {
  const cells = ["", "", "num", "num", "num", "", "num"].map((kind) => el("td", { class: kind || null }));
  cells[5].append(el("span", { class: "share" }, el("i")), el("span", { class: "share-words" }));
  return el("tr", {}, cells);
}

function fillRow(cells, arm) {
  say(cells[0], arm.hops.map((hop) => `${hop.name} ${hop.layers[0]}..${hop.layers[1]}`).join(" → "));
  const state = pick(ROUTE_STATES, arm.status, arm.status);
  say(cells[1], arm.shared_by ? `${state}, shared by ${arm.shared_by}` : state);
  cells[1].dataset.status = arm.status;
  say(cells[2], arm.tps === null ? "–" : arm.tps.toFixed(1));
  say(cells[3], arm.prior_tps.toFixed(1));
  say(cells[4], arm.coefficient === null ? "–" : arm.coefficient.toFixed(2));
  cells[5].firstElementChild.firstElementChild.style.setProperty("--share", arm.expected_share.toFixed(3));
  say(cells[5].lastElementChild, percent(arm.expected_share));
  say(cells[6], String(arm.samples));
}

function age() {
  if (!routingAt) return;
  const seconds = Math.round((Date.now() - routingAt) / 1000);
  say($("routing-age"), seconds < 2 ? "now" : `${seconds} s old`);
}
