// The Devices dialog: each device's memory, layers, speed and version, and what an admin can have it do.

import { $, count, el, icon, keyed, mb, ms, patch, percent, pick, range, say } from "../dom.js";
import { post } from "../http.js";
import { failure, isAdmin, onlyLooking } from "./rights.js";
import { byName, isBlocked, isPresent, offersOf, shownName, slower, stateOf, STATES, symbolOf } from "../room/room.js";
import { button } from "../widgets.js";

const TIMEOUT_MS = 30000;
// Each action has a button label, a description and a confirmation message.
const ACTIONS = {
  drain: ["Drain", "The device moves its running requests to other devices, and accepts no new ones until you resume it.", "is moving its requests to other devices"],
  resume: ["Resume", "", "accepts requests again"],
  restart: ["Restart", "The device moves its running requests to other devices, restarts meshd and loads its layers again.", "is restarting"],
  remove: [
    "Remove",
    "The device forgets the mesh key (the room's shared secret) and stops. Only a new invite brings it back. If meshd starts at boot there, run 'meshd service uninstall' on it too.",
    "is leaving the room",
  ],
};
const BLOCKING =
  "The device is offline, so the other devices will block it. It keeps the mesh key (the room's shared secret): if the device was stolen, replace that key too ('meshd key new').";
let view = null;
let admin = false;

export function startDevices() {
  $("devices-open").addEventListener("click", openDevices);
}

async function openDevices() {
  say($("devices-said"), "");
  $("sidebar-drawer").close();
  draw();
  if (!$("devices").open) $("devices").showModal();
  admin = await isAdmin();
  $("devices-rights").replaceChildren(...(admin ? [] : onlyLooking(openDevices)));
  draw();
}

export function showDevices(current) {
  view = current;
  if ($("devices").open) draw();
}

function draw() {
  const make = () => el("li", { class: "device" }, el("div", { class: "heading" }), el("dl"), el("div", { class: "row" }));
  keyed($("device-list"), [...(view?.devices ?? [])].sort(byName), (device) => device.node_id, make, fill);
}

function fill(item, device) {
  const [heading, facts, actions] = item.children;
  const state = stateOf(device);
  const words = pick({ ...STATES, yielding: "yielding to other programs", loading: "loading" }, state, "online");
  item.dataset.state = state;
  patch(heading, [
    el("span", { class: "orb" }, icon(symbolOf(device))),
    el(
      "div",
      {},
      el("b", {}, device.name),
      el("p", { class: "facts" }, words, device.node_id === view.self && " · serves this page"),
    ),
  ]);
  patch(
    facts,
    factsOf(device).map(([name, ...value]) => el("div", {}, el("dt", {}, name), el("dd", {}, value))),
  );
  const control = (action) =>
    button(ACTIONS[action][0], () => order(device.node_id, action), `${ACTIONS[action][0]} ${device.name}`);
  patch(actions, admin ? actionsFor(device).map(control) : []);
}

function factsOf(device) {
  const { ram_total_mb: total, ram_free_mb: free } = device.status;
  const held = offersOf(device).filter((offer) => offer.layers ?? offer.loading);
  const part = ({ model, layers, loading, num_layers }) =>
    el(
      "p",
      {},
      layers ? `${range(layers)} of ${num_layers}` : `loading ${range(loading.layers)}`,
      el("span", { class: "muted" }, ` ${shownName(model)}`),
    );
  const used = total && el("progress", { value: 1 - free / total, "aria-label": `Memory in use: ${percent(1 - free / total)}` });
  const system = total ? [el("p", { class: "muted" }, `${mb(free)} of ${mb(total)} free`), used] : [];
  const memory = ["Memory", `${mb(device.capacity_mb)} for the room`, system];
  const speed = device.layer_ms ? `${device.layer_ms.toFixed(2)} ms per layer` : "not measured yet";
  const version = ["Version", `meshd ${device.version}`];
  if (!isPresent(device)) return [version];
  const site = device.site || device.far ? [["Site", siteOf(device)]] : [];
  const layers = ["Layers", held.length ? held.map(part) : "none"];
  const effects = view.losses(device.name).map(loss);
  if (view.gateways.includes(device.name)) effects.push(el("p", {}, "remote devices may be disconnected"));
  const without = ["If it fails", effects.length ? effects : "nothing changes"];
  return [layers, ...gpusOf(device), ["Speed", speed], version, ...site, without, memory];
}

// Only the node that serves this page reports its weight placement. For other nodes, only GPU sizes are known.
function gpusOf({ ownModels, gpus = [] }) {
  const share = ({ device, weights_mb, holds }) =>
    el("p", {}, `${device}: ${mb(weights_mb)}`, el("span", { class: "muted" }, ` ${holds}`));
  const rows = ownModels
    .filter(({ placement }) => placement?.length > 1)
    .flatMap(({ model, placement }) => [ownModels.length > 1 && el("p", {}, shownName(model)), ...placement.map(share)]);
  if (rows.length) return [["Placement", rows]];
  return gpus.length ? [["GPU", gpus.map(({ size_mb }) => mb(size_mb)).join(" and ")]] : [];
}

const loss = ({ model, slowdown }) =>
  el("p", {}, slowdown ? slower(slowdown) : "requests fail", el("span", { class: "muted" }, ` ${shownName(model)}`));

const siteOf = ({ site, far, rtt_ms }) => [site ? `${site}'s` : "another", far ? `, ${ms(rtt_ms)} away` : ", near"];

function actionsFor(device) {
  if (isBlocked(device)) return [];
  return isPresent(device) ? [device.state === "draining" ? "resume" : "drain", "restart", "remove"] : ["remove"];
}

function question(device, action) {
  const [label, effect] = ACTIONS[action];
  if (!isPresent(device)) return `${label} ${device.name}? ${BLOCKING}`;
  const losses = view.losses(device.name);
  const alone = losses.filter(({ slowdown }) => !slowdown).map(({ model }) => shownName(model));
  return [
    `${label} ${device.name}? ${effect}`,
    alone.length > 0 && `No other device has this device's layers now, so ${alone.join(", ")} cannot answer until they are loaded again.`,
    ...losses.map(({ model, slowdown }) => slowdown && `${shownName(model)} then answers from a disk, ${slower(slowdown)}.`),
    action === "remove" && device.node_id === view.self && "This device serves this page, so you must continue on another device.",
  ]
    .filter(Boolean)
    .join("\n\n");
}

async function order(node, action) {
  const device = view.devices.find((each) => each.node_id === node);
  if (action !== "resume" && !confirm(question(device, action))) return;
  const said = $("devices-said");
  said.className = "";
  say(said, `Asking ${device.name} …`);
  try {
    const { blocked, unreached } = await (await post("/admin/device", { node, action }, AbortSignal.timeout(TIMEOUT_MS))).json();
    const rest = ` ${count(unreached.length, "device")} did not block it (offline, or running an older meshd): ${unreached.join(", ")}.`;
    say(said, `${device.name} ${blocked ? "is blocked" : ACTIONS[action][2]}.${unreached.length ? rest : ""}`);
  } catch (error) {
    said.className = "failed";
    said.replaceChildren(...failure(error));
  }
  said.scrollIntoView({ block: "nearest" });
}
