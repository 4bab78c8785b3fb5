// Draws the room diagram. Requests flow from top to bottom through the model's layers, and replicas are side by side.
// Thin lines are the possible routes, and the thick one is the route of an answer.

import { openNodeDetails } from "./details.js";
import { $, el, icon, keyed, patch, percent, pick, range, say, svg } from "../dom.js";
import { layOut } from "./layout.js";
import { byName, isBlocked, layersOf, shownName, stateOf, STATES, symbolOf } from "./room.js";

const ROOMY = 3; // Compact cards are used above this many rows or columns.
const MAX_LINKS = 60; // More lines than this would be unreadable.
const LOADS = { claimed: "about to load", waiting: "waiting for memory", proving: "being verified" };
let view = null;
let answer = null;

// `shown`: {hops, recoveries, running, timings}, or undefined for no route.
export function showPicture(current, shown) {
  view = { ...current, devices: current.devices.filter((device) => !isBlocked(device)) };
  const hasLayers = (hop) => view.devices.some((device) => device.node_id === hop.node && layersOf(device));
  answer = shown?.hops.every(hasLayers) ? shown : undefined;
  const devices = view.devices.sort(byName);
  const holders = devices.filter(layersOf).map((device) => ({ device, layers: layersOf(device) }));
  const others = devices.filter((device) => !layersOf(device));
  const { cells, rows, columns } = layOut(holders, view.hive.num_layers);
  $("stage").hidden = rows === 0;
  $("stage").dataset.routed = Boolean(answer);
  $("stage").classList.toggle("compact", Math.max(rows, columns) > ROOMY);
  $("nodes").classList.toggle("wrapping", rows === 1);
  $("nodes").style.setProperty("--columns", columns);
  const make = ({ gap, device }) => (gap ? el("li", { class: "gap" }) : makeCard(device));
  keyed($("nodes"), cells, ({ device, layers }) => device?.node_id ?? range(layers), make, fillCell);
  keyed($("others"), others, (device) => device.node_id, makeCard, fillCard);
  $("others-block").hidden = others.length === 0;
  $("others-block").classList.toggle("compact", rows > 0);
  say($("others-title"), rows ? "Also in the room" : "Waiting for a model");
  const rate = answer?.timings?.tokens_per_s;
  say($("sink"), rate ? `Answer · ${rate.toFixed(1)} tokens/s` : "Answer");
  drawLines();
}

function fillCell(item, { device, gap, layers, column, top, bottom }) {
  item.style.gridRow = `${top + 1} / ${bottom + 1}`;
  item.style.gridColumn = gap ? "1 / -1" : column + 1;
  if (gap) say(item, `Layers ${range(layers)} ${view.status.kind === "idle" ? "load when you ask" : "have no device yet"}`);
  else fillCard(item, device);
}

// --- devices ---

function makeCard(device) {
  const parts = [el("span", { class: "orb" }), el("b"), el("span", { class: "layers" }), el("span", { class: "facts" })];
  return el("li", {}, el("button", { class: "node", on: { click: () => openNodeDetails(device.node_id) } }, parts));
}

function fillCard({ firstElementChild: card }, device) {
  const state = stateOf(device);
  const hop = answer?.hops.find((each) => each.node === device.node_id);
  card.dataset.state = state;
  card.dataset.hop = Boolean(hop);
  card.dataset.trouble = Boolean(troubleOf(device));
  card.title = device.node_id === view.self ? `${device.name}, which serves this page` : device.name;
  card.style.setProperty("--progress", progressOf(device));
  patch(card.querySelector(".orb"), [icon(symbolOf(device))]);
  say(card.querySelector("b"), device.name);
  say(card.querySelector(".layers"), layersOf(device) ? `layers ${range(layersOf(device))}` : "");
  say(card.querySelector(".facts"), device.beacon_only ? "nearby, unreachable" : (pick(STATES, state, null) ?? caption(device, hop)));
}

// Returns the overall load progress. The device's own progress value restarts with each phase.
const progressOf = (device) => view.hive.loading.find(({ name }) => name === device.name)?.progress ?? 0;

// A step may compute several tokens, so a hop's time is shown only as its share of the route's.
const timeOf = (hops) => hops.reduce((sum, hop) => sum + hop.compute_ms + hop.wire_ms, 0);

function troubleOf({ one_way, status: health }) {
  if (one_way) return "one-way link";
  if (health.jammed) return "overloaded";
  return health.temp_c >= 85 ? `hot, ${Math.round(health.temp_c)} °C` : "";
}

// Returns the most important status text for a live device.
function caption(device, hop) {
  const health = device.status;
  if (device.loading) return pick(LOADS, device.loading.stage, `loading, ${percent(progressOf(device))}`);
  if (hop && answer.running) return "answering";
  if (troubleOf(device)) return troubleOf(device);
  if (health.on_ac === false) return `battery ${health.battery_pct ?? "?"} %`;
  if (hop?.compute_ms) return `${percent(timeOf([hop]) / timeOf(answer.hops))} of the time`;
  if (device.reached_through) return `through ${device.reached_through}`;
  if (device.layers) return device.admitted === null ? "being verified" : "ready";
  return device.otherModels.map(shownName).join(", ") || "no layers";
}

// --- lines ---

function drawLines() {
  if (!view) return;
  const frame = $("stage").getBoundingClientRect();
  const stop = (element, layers, device) => {
    const { left, width, top, bottom } = element.getBoundingClientRect();
    return { x: left + width / 2 - frame.left, width, top: top - frame.top, bottom: bottom - frame.top, layers, device };
  };
  const cardOf = (device) => $("nodes").querySelector(`li[data-key="${CSS.escape(device.node_id)}"]`);
  const stops = view.devices.filter(layersOf).map((device) => stop(cardOf(device), layersOf(device), device));
  const ends = [stop($("source"), [-1, 0]), stop($("sink"), [view.hive.num_layers, Infinity])];
  const links = pairs([...ends, ...stops.filter(({ device }) => device.state === "alive")]);
  patch($("links"), [links.length <= MAX_LINKS && line(links, "possible")]);
  patch($("route"), answer ? routeLines(stops, ends) : []);
}

function routeLines(stops, [source, sink]) {
  const route = [source, ...answer.hops.map((hop) => stops.find(({ device }) => device.node_id === hop.node)), sink];
  const steps = route.slice(1).map((to, index) => [route[index], to]);
  const lost = stops.filter((stop) => !route.includes(stop) && answer.recoveries.some(({ from }) => from === stop.device.name));
  const abandoned = pairs([...route, ...lost]).filter((pair) => pair.some((stop) => lost.includes(stop)));
  return [line(abandoned, "abandoned"), line(steps, "glow"), line(steps, "way"), answer.running && line(steps, "way running")];
}

// Returns each [from, to] pair where `to` is lower down and holds the layer after the last layer of `from`.
function pairs(stops) {
  const follows = (from, to) => to.layers[0] <= from.layers[1] && from.layers[1] < to.layers[1] && from.bottom < to.top;
  return stops.flatMap((from) => stops.filter((to) => follows(from, to)).map((to) => [from, to]));
}

function line(steps, kind) {
  const curve = ([from, to]) => {
    if (to.top < from.bottom) return sideways(from, to);
    const middle = (from.bottom + to.top) / 2;
    return `M${from.x} ${from.bottom}C${from.x} ${middle} ${to.x} ${middle} ${to.x} ${to.top}`;
  };
  return svg("path", { class: kind, d: steps.map(curve).join("") });
}

// A route may enter a wide range in its middle, from the card beside it.
function sideways(from, to) {
  const half = (Math.sign(to.x - from.x) * from.width) / 2;
  const y = (Math.max(from.top, to.top) + Math.min(from.bottom, to.bottom)) / 2;
  return `M${from.x + half} ${y}H${to.x - half}`;
}

new ResizeObserver(drawLines).observe($("stage"));
