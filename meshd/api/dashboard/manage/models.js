// The Models dialog: the room's models with their state, and a search for others that says whether they fit.

import { $, count, el, keyed, mb, patch, percent, pick, prose, say, sentence } from "../dom.js";
import { post } from "../http.js";
import { failure, isAdmin, onlyLooking } from "./rights.js";
import { shownName, stageLabel, statusOfListed } from "../room/room.js";
import { button, tool } from "../widgets.js";

const TIMEOUT_MS = 60000;
const HUB_AFTER_MS = 700; // Wait for a pause in typing, because the search terms are sent to the Hugging Face Hub.
const SOURCES = { "this device": "Downloaded", catalog: "Catalog", hub: "Hugging Face" };
let changed = () => {};
let view = null;
let admin = false;
let found = [];
let abandoned = []; // this device's unfinished downloads
let searching = new AbortController();

// `onChange` is called when the list was changed here, with the name of a model if one is to be chosen for the chat.
export function startModels(onChange) {
  changed = onChange;
  $("models-open").addEventListener("click", openModels);
  $("models").addEventListener("close", () => searching.abort());
  $("model-words").addEventListener("input", () => search(HUB_AFTER_MS));
  $("model-search").addEventListener("submit", (event) => {
    event.preventDefault();
    search(0);
  });
}

export async function openModels() {
  say($("models-why"), "");
  $("sidebar-drawer").close();
  if (!$("models").open) $("models").showModal();
  admin = await isAdmin();
  $("models-rights").replaceChildren(...(admin ? [] : onlyLooking(openModels)));
  $("models-more").hidden = !admin;
  draw();
  if (admin) search(0);
}

export function showModels(current) {
  const memory = (each) => String(each?.devices.map((device) => [device.state, device.capacity_mb]));
  const refit = memory(view) !== memory(current);
  view = current;
  if (!$("models").open) return;
  draw();
  if (refit && admin) search(HUB_AFTER_MS);
}

function draw() {
  const listed = view?.listed ?? [];
  const unlisted = (view?.models ?? []).filter(({ name }) => !listed.some((each) => each.name === name));
  const make = () => el("li", {}, el("div", { class: "grow" }), el("div", { class: "row" }));
  keyed($("model-list"), [...listed, ...unlisted], ({ name }) => name, make, fillModel);
  const isInRoom = (hit) => listed.some(({ name }) => [name, shownName(name)].includes(hit.name));
  const offered = found.filter((hit) => !isInRoom(hit));
  const fill = (row, each) => (each.id ? fillDownload(row, each) : fillHit(row, each));
  keyed($("model-hits"), [...abandoned, ...offered], ({ id, source, name }) => id ?? `${source} ${name}`, make, fill);
}

// Returns the node's response, or shows the error and returns null.
async function request(path, body, method) {
  say($("models-why"), "");
  try {
    const text = await (await post(path, body, AbortSignal.timeout(TIMEOUT_MS), method)).text();
    return text ? JSON.parse(text) : {};
  } catch (error) {
    $("models-why").replaceChildren(...failure(error));
    $("models-why").scrollIntoView({ block: "nearest" });
    return null;
  }
}

async function load(name, chats = true) {
  const answer = await request("/admin/load", { model: name, room: true });
  if (answer) changed(chats ? answer.model : null);
  return answer;
}

async function remove(name) {
  const answer = await request("/admin/unload", { model: name, room: true });
  if (answer?.unreached.length) say($("models-why"), `These devices have not received the change yet: ${answer.unreached.join(", ")}. They may still serve the model.`);
  changed(null);
  search(0);
}

async function erase(name) {
  if (!confirm(`Delete the files of ${shownName(name)} on every device? To use it again, the room must download it again.`))
    return;
  await request("/api/delete", { model: name }, "DELETE");
  changed(null);
  search(0);
}

const eraser = (name) => tool("trash", `Delete the files of ${shownName(name)}`, () => erase(name));

// --- the room's models ---

function fillModel({ children: [facts, actions] }, model) {
  const { name, state, digest, progress } = model;
  const shown = shownName(name);
  const leftOut = state === "failed" ? [] : (model.left_out ?? []);
  patch(facts, [
    el("b", { title: name }, shown),
    el("p", { class: "muted", "data-state": state }, stateWords(model)),
    state === "loading" && el("progress", { value: progress, "aria-label": shown }),
    ...leftOut.map((each) => el("p", { class: "muted" }, `${each.name} does not serve it: `, prose(each.reason))),
  ]);
  const action = (label, click) => button(label, click, `${label} ${shown}`);
  const controls = [
    state === "idle" && action("Load", () => load(name, false)),
    state === "failed" && action("Retry", () => load(name, false)),
    action(state === "loading" && !digest ? "Cancel" : "Remove", () => remove(name)),
    digest && eraser(name),
  ];
  patch(actions, admin ? controls : []);
}

function stateWords({ state, stage, progress, replicas, reason, context_length, note }) {
  if (!state) return `Started from a device's command line or settings, ${note}`;
  if (state === "failed") return prose(reason);
  if (state === "loading") return [`${stageLabel(stage)}, ${percent(progress)}`, reason && `: ${reason}`];
  const context = context_length ? ` · reads ${count(context_length, "token")}` : "";
  if (state === "ready") return `Ready, ${replicas > 1 ? `${replicas} replicas` : "no replica"}${context}`;
  if (state === "idle") return `Loads when you ask${context}`;
  const { label, text } = statusOfListed({ state, reason });
  return prose(text ? `${label}: ${text}` : label);
}

// --- the search ---

// Shows local and catalog models immediately, and Hugging Face results after a delay.
async function search(pauseMs) {
  searching.abort();
  const { signal } = (searching = new AbortController());
  const words = $("model-words").value.trim();
  const ask = async (hub) => (await post("/admin/search", { words, hub }, signal)).json();
  try {
    showHits(await ask(false), words, Boolean(words));
    if (!words) return;
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
    showHits(await ask(true), words, false);
  } catch (error) {
    if (!signal.aborted) $("model-note").replaceChildren(...failure(error));
  }
}

function showHits({ models, room_mb, warning, downloads = [] }, words, more) {
  abandoned = downloads.filter(({ running }) => !running);
  const rank = (hit) => (hit.source === "hub" ? 2 : 0) + Math.sign(hit.more_devices);
  found = [...models].sort((a, b) => rank(a) - rank(b));
  if (/^\S+[/:]\S+$/.test(words) && !found.some(({ name }) => name === words))
    found.push({ name: words, source: "By this name", size_mb: null, devices: null, capabilities: ["completion"] });
  const state = more ? "Searching Hugging Face …" : found.length ? "" : "No model matches. Try fewer words.";
  say($("model-note"), `The room has ${mb(room_mb)} for models. ${state}`);
  $("model-warning").replaceChildren(...(warning ? prose(sentence(warning)) : []));
  draw();
}

function fillHit({ children: [facts, actions] }, hit) {
  const { name, source, size_mb, capabilities } = hit;
  const can = capabilities.filter((each) => each !== "completion" && hit.size_mb !== null);
  const words = [size_mb && mb(size_mb), pick(SOURCES, source, source), ...can].filter(Boolean).join(" · ");
  patch(facts, [el("b", {}, name), el("p", { class: "muted" }, words)]);
  patch(actions, [
    hit.devices !== null && el("span", { class: "pill", "data-fits": !hit.more_devices && "yes" }, fitWords(hit)),
    button("Add", () => add(name), `Add ${name}`),
    source === "this device" && eraser(name),
  ]);
}

function fillDownload({ children: [facts, actions] }, { name, id, bytes }) {
  const discard = async () => {
    if (!confirm(`Delete the unfinished download of ${name}?`)) return;
    await request("/api/delete", { model: id }, "DELETE");
    search(0);
  };
  patch(facts, [el("b", {}, name), el("p", { class: "muted" }, `${mb(Math.ceil(bytes / 2 ** 20))} · Unfinished download`)]);
  patch(actions, [tool("trash", `Delete the unfinished download of ${name}`, discard)]);
}

function fitWords({ devices, more_devices, cause }) {
  if (cause === "disk") return "Needs more disk space";
  if (cause === "uncut") return "Needs a device with more memory";
  if (more_devices) return `Needs ${more_devices === 1 ? "one more device" : `${more_devices} more devices`}`;
  return devices === 1 ? "Fits one device" : `Fits across ${devices} devices`;
}

async function add(name) {
  const { more_devices, short_mb, capabilities } = found.find((hit) => hit.name === name);
  const warning = `The room is ${mb(short_mb)} short for ${name}, so it cannot answer until more devices join. Download it anyway?`;
  if (more_devices && !confirm(warning)) return;
  if (!(await load(name, !capabilities.some((each) => ["embedding", "rerank"].includes(each))))) return;
  $("model-list").focus();
  $("models").scrollTo(0, 0);
}
