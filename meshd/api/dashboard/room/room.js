// Derives one model's devices and availability from the response of GET /mesh/room.

import { count, duration, percent, pick, range } from "../dom.js";

const ASK_NOW = "You can ask now. The response starts as soon as the model is ready.";
const IDLE = { kind: "idle", label: "Not loaded", text: "This model loads when you ask, so the first response takes longer." };

export const STATES = {
  suspect: "not responding",
  dead: "offline",
  left: "has left",
  draining: "drained",
  refused: "failed verification",
  blocked: "removed",
  yielding: "yielding",
};
// In these states, layer coverage is more informative than the model list entry.
const SHOWN_BY_COVERAGE = ["ready", "loading", "idle"];
const SETTLE_MS = 4000;
let typedNames = {};
let failedSince = new Map();

// Returns the short name that a user typed, or else the full name. Requests always use the full name.
export const shownName = (model) => pick(typedNames, model, model);
export const fullName = (shown) => Object.keys(typedNames).find((model) => typedNames[model] === shown) ?? shown;
export function learnNames(room) {
  typedNames = { ...typedNames, ...room.typed_names }; // Keep old names, because saved chats may show removed models.
}

export const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
export const isBlocked = (peer) => peer.blocked === true;
export const isPresent = (peer) => ["alive", "suspect", "draining"].includes(peer.state) && !isBlocked(peer);
export const isLoopback = (host) => /^(127(\.\d+){3}|localhost|\[::1\])$/.test(host);
export const layersOf = (device) => device.layers ?? device.loading?.layers ?? null;

export function stateOf(device) {
  if (isBlocked(device)) return "blocked";
  if (device.state !== "alive") return device.state;
  if (device.admitted === false || device.incompatible) return "refused";
  if (device.loading) return "loading";
  return device.status.yielding ? "yielding" : "alive";
}

export function symbolOf(device) {
  if (device.state === "dead") return "close";
  if (device.device !== "cpu") return "gpu";
  return device.status.battery_pct === null ? "desktop" : "laptop";
}

// Returns the label for a phase of `meshd pull`. There is no phase while devices load their layers.
export const stageLabel = (stage) => (!stage ? "Loading" : ["download", "waiting"].includes(stage) ? "Downloading" : "Preparing");

export const offersOf = (peer) => (peer.models?.length ? peer.models : [peer]).filter((offer) => offer.model);

// Returns {model, models, listed, self, hive, devices, status, losses, gateways}.
// A device is a peer whose layers are those of this model.
// `losses` returns {model, slowdown} for each model of which only the device of that name has some layers in memory.
// If no device serves the `wanted` model yet, only its model list entry is available.
export function viewOf(room, wanted) {
  const listed = settled(room.room_models ?? [], performance.now());
  const unserved = listed.find(
    ({ name, digest }) => name === (wanted || room.hive.model || name) && (!digest || digest !== room.hive.digest),
  );
  const { hive } = room;
  const peers = [room.peers.self, ...room.peers.peers].filter(Boolean);
  const own = (peer) => (peer.node_id === room.status.node_id ? (room.status.models ?? []) : []);
  const devices = peers.map((peer) => ({ ...deviceOf(peer, hive), ownModels: own(peer) }));
  const models = modelsOf(peers, hive, listed);
  const line = unserved ?? listed.find(({ digest, state }) => digest === hive.digest && !SHOWN_BY_COVERAGE.includes(state));
  const state = line ? statusOfListed(line) : statusOf(room, devices);
  const model = unserved?.name ?? hive.model ?? "";
  const readyIn = pick(room.status.ready_in_s ?? {}, model || room.status.models?.[0]?.model, undefined);
  const status = state.kind === "loading" ? { ...state, readyIn } : state;
  const losses = (name) =>
    [hive, ...room.other_hives]
      .filter((each) => slowdownsOf(each).has(name))
      .map((each) => ({ model: each.model, slowdown: slowdownsOf(each).get(name) }));
  const gateways = soleGateways(room.status, devices.filter(isPresent));
  return { model, models, listed, self: room.status.node_id, hive, devices, status, losses, gateways };
}

// Maps each device to the slowdown factor if it fails, or to null if the model would become unavailable.
const slowdownsOf = (hive) => new Map([...hive.single.map(([, , name]) => [name, null]), ...(hive.without ?? [])]);
export const slower = (slowdown) => (slowdown < 1.5 ? "a little slower" : `about ${Math.round(slowdown)} times slower`);

// A model looks too large for a moment, until the room has planned with every device that takes part.
function settled(listed, now) {
  const failed = listed.filter(({ state, digest }) => state === "failed" && digest);
  failedSince = new Map(failed.map(({ name }) => [name, failedSince.get(name) ?? now]));
  const isFresh = ({ name }) => now - failedSince.get(name) < SETTLE_MS;
  return listed.map((line) => (isFresh(line) ? { ...line, state: "loading", progress: 0, reason: "" } : line));
}

// An unknown state is displayed with its raw name and reason.
export function statusOfListed({ state, stage, progress, reason }) {
  if (state === "failed") return { kind: "broken", label: "Cannot answer", text: reason };
  if (state === "ready") return { kind: "ready", label: "Ready", text: "" };
  if (state === "idle") return IDLE;
  if (state === "loading") return { kind: "loading", label: stageLabel(stage), text: ASK_NOW, progress };
  return { kind: "broken", label: state.charAt(0).toUpperCase() + state.slice(1), text: reason ?? "" };
}

function deviceOf(peer, hive) {
  const offer = offersOf(peer).find((each) => each.digest === hive.digest);
  const otherModels = offersOf(peer)
    .filter((each) => each !== offer && each.layers)
    .map((each) => each.model);
  return { ...peer, layers: null, loading: null, ...offer, state: peer.state, modelState: offer?.state, otherModels };
}

function modelsOf(peers, hive, listed) {
  const offers = peers.filter(isPresent).flatMap(offersOf);
  const names = new Set([hive.model, ...offers.map((offer) => offer.model), ...listed.map(({ name }) => name)].filter(Boolean));
  // Embedding and reranking models cannot chat.
  for (const { model, task } of offers) if (task && model !== hive.model) names.delete(model);
  return [...names].sort().map((name) => {
    const own = offers.filter((offer) => offer.model === name);
    const holders = own.filter((offer) => offer.layers).length;
    return { name, note: holders ? `on ${count(holders, "device")}` : own.some(layersOf) ? "loading" : "not loaded" };
  });
}

// Returns {kind, label, text}, and while loading `progress` (0..1) if it is known.
function statusOf({ hive, status }, devices) {
  const node = { ...status, ...status.models?.find(({ model }) => !hive.model || model === hive.model) };
  const present = devices.filter(isPresent);
  if (hive.min_replicas > 0) {
    return { kind: "ready", label: "Ready", text: redundancy(hive, present, soleGateways(status, present)) };
  }
  if (hive.from_disk) {
    return { kind: "ready", label: "Slow", text: `Layers ${hive.missing.map(range).join(", ")} run from a disk. Responses are slower until a device loads them into memory.` };
  }
  const text = ASK_NOW;
  if (node.pull) {
    const { stage, progress } = node.pull;
    return { kind: "loading", label: stageLabel(stage), text, progress };
  }
  if (hive.arriving.length) return { kind: "loading", label: "Loading", text, progress: hive.loaded };
  if (hive.idle && node.state !== "starting") return IDLE;
  if (["starting", "loading", "proving"].includes(node.state)) {
    return { kind: "loading", label: "Starting", text: node.reason ? `${node.name}: ${node.reason}` : text };
  }
  const electing = node.reason_code === "electing" || present.some((device) => device.modelState === "starting");
  if (electing) return { kind: "loading", label: "Starting", text };
  if (node.state === "failed") return { kind: "broken", label: "Cannot answer", text: `${node.name}: ${node.reason}` };
  if (!hive.model)
    return { kind: "empty", label: "No model yet", text: "Choose a model here, or run `meshd run smollm2-135m` on any device." };
  const advice = node.reason ? `${node.name}: ${node.reason}` : "Reconnect a device that had them, or invite another device.";
  const gaps = hive.missing.map(range).join(", ");
  return { kind: "broken", label: "Cannot answer", text: `No device serves layers ${gaps}. ${advice}` };
}

// Returns the names of the gateways that remote devices depend on, and for which no replacement is known.
function soleGateways({ open_ports = [] }, present) {
  if (!present.some((device) => device.reached_through || device.behind_nat)) return [];
  const open = open_ports.map(({ node }) => node).filter((node) => present.some(({ name }) => name === node));
  if (open.length > 1) return [];
  return [...new Set([...open, ...present.map((device) => device.reached_through).filter(Boolean)])];
}

// Returns the sentences that say what the failure of one device would do to the model.
function redundancy(hive, present, gateways) {
  const devices = count(present.length, "device");
  if (present.length === 1) return `${devices}. Invite another device to run larger models, or as a backup.`;
  if (!gateways.length) return `${devices}. ${afterFailure(hive, "any one")}${shorterContext(hive)}`;
  const warning = `If the gateway ${gateways.join(" or ")} fails, remote devices may be disconnected.`;
  return `${devices}. ${warning} ${afterFailure(hive, "another device")}${shorterContext(hive)}`;
}

function shorterContext({ context_after_failure: after, context_before_failure: before }) {
  if (!before) return "";
  return ` Only chats of up to ${after.toLocaleString("en")} tokens survive that, although the context is ${before.toLocaleString("en")}.`;
}

function afterFailure(hive, subject) {
  if (hive.min_replicas > 1) return `If ${subject} fails, the model keeps running.`;
  const slowdowns = slowdownsOf(hive);
  const needed = [...slowdowns.keys()].filter((name) => slowdowns.get(name) === null);
  const isPending = (name) => hive.spare_pending?.some((each) => each.name === name);
  if (needed.length && needed.every(isPending)) return `A backup copy of the layers on ${needed.join(", ")} is being prepared.`;
  if (needed.length) return `No other device has a backup of the layers on ${needed.join(", ")}, so a failure there interrupts the model. Invite another device to avoid that.`;
  return `If ${subject} fails, the model will keep running, at worst from a disk and ${slower(Math.max(...slowdowns.values()))}.`;
}

// "Loading, 40 %, first response in about 2 minutes". The time is the node's estimate until the first answer, over all phases.
export function headline({ label, progress, readyIn }) {
  const done = progress === undefined || progress >= 1 ? "" : percent(progress);
  const left = readyIn === undefined ? "" : `first response in about ${duration(readyIn)}`;
  return [label, done, left || (progress >= 1 && "almost done")].filter(Boolean).join(", ");
}
