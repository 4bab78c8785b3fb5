// The room's state beside the chat: the model picker, the status pills and the notice above the message box.

import { $, count, el, keyed, patch, prose, say } from "../dom.js";
import { currentKey, isGuest } from "../key.js";
import { openModels } from "../manage/models.js";
import { knowsKey, lacksProof, needsProof } from "../proof.js";
import { headline, isLoopback, isPresent, shownName } from "./room.js";
import { announce, button } from "../widgets.js";

const MAX_LINKS = 8;
const PROOF_MS = 5000;
const UNHEARD_S = 30;
const ADD = { name: "Add or remove models…" }; // the picker's last entry
const NO_PROOF =
  "The server at this address did not prove that it is your node, so your API key was not sent. " +
  "If you have changed networks, close this page. If the node was downgraded, reload it. " +
  "Behind a load balancer, upgrade all nodes or use HTTPS.";
let latestFragment = "";

export function startPicker({ current, choose }) {
  $("model").addEventListener("change", () => {
    if ($("model").value !== ADD.name) return choose($("model").value);
    $("model").value = current();
    openModels();
  });
}

export function showStatus({ models, devices, status }, chosen) {
  const present = count(devices.filter(isPresent).length, "device");
  const ready = status.kind === "ready";
  picker(models, chosen);
  pills(status.kind, status.label, ready ? present : status.label);
  say($("room-words"), ready ? status.text : `${present}.`);
  $("notice").hidden = ready;
  patch($("notice"), [
    el("b", {}, headline(status)),
    el("p", {}, prose(status.text)),
    status.progress !== undefined && el("progress", { value: status.progress, "aria-label": status.label }),
    status.kind === "empty" && !isGuest() && button("Add a model", openModels),
  ]);
}

// Shows links to other nodes after this page's node is lost. `fragment` carries the API key and the chats, and
// the referrer proves that the link came from this room.
export function showLost(view, fragment) {
  const devices = view?.devices ?? [];
  const own = devices.find((device) => device.node_id === view.self);
  const name = own?.name ?? "This device";
  const isAsSafe = ({ http }) => http.startsWith("https:") || !own?.http?.startsWith("https:");
  const others = devices.filter((each) => each !== own && isNearby(each) && reachable(each.http) && isAsSafe(each));
  latestFragment = fragment;
  const advice = others.length
    ? "Continue this chat on another device of the room:"
    : "Check the device and your network. The page keeps trying.";
  pills("lost", "Offline", "Offline");
  say($("room-words"), `The room as ${name} last saw it.`);
  $("notice").hidden = false;
  patch($("notice"), [
    el("b", {}, `${name} does not answer`),
    lacksProof(location.origin) && el("p", {}, NO_PROOF),
    el("p", {}, advice),
    others.length > 0 && el("div", { class: "row" }, others.slice(0, MAX_LINKS).map(handoverLink)),
  ]);
}

// Returns a link to another node. If the node must be verified first, the key and chats are added after the click.
function handoverLink({ http, name }) {
  const withSecrets = () => el("a", { class: "button", href: `${http}/#${latestFragment}`, referrerpolicy: "origin" }, name);
  if (!currentKey() || !needsProof(http)) return withSecrets();
  const warning =
    `${http} did not prove that it is ${name}. If you have changed networks, it may be a stranger's device, so cancel. ` +
    `If ${name} runs an older meshd, this is expected. Send your API key and chats anyway?`;
  const click = async (event) => {
    event.preventDefault();
    const isProven = await knowsKey(http, currentKey(), AbortSignal.timeout(PROOF_MS)).catch(() => false);
    if (isProven || confirm(warning)) withSecrets().click();
  };
  return el("a", { class: "button", href: `${http}/`, on: { click } }, name);
}

// A remote device's address may belong to an untrusted host on this network, which must not receive the key.
const isNearby = (device) => device.state === "alive" && !device.reached_through && !device.behind_nat && !isUnreached(device);
const isUnreached = ({ one_way, last_heard_s }) => one_way && (last_heard_s ?? Infinity) > UNHEARD_S;

// A peer's loopback address is of use only to a browser on the same machine.
function reachable(url) {
  const host = /^https?:\/\/([\w.-]+|\[[\da-f:.]+\]):\d+$/.exec(url)?.[1];
  return host !== undefined && (!isLoopback(host) || isLoopback(location.hostname));
}

function picker(models, chosen) {
  $("picker").hidden = models.length === 0;
  const make = ({ name }) => el("option", { value: name });
  keyed(
    $("model"),
    isGuest() ? models : [...models, ADD],
    ({ name }) => name,
    make,
    (option, { name, note }) => say(option, note ? `${shownName(name)} (${note})` : name),
  );
  if ($("model").value !== chosen) $("model").value = chosen;
  say($("model-name"), shownName(chosen).split("/").at(-1));
}

function pills(kind, label, short) {
  if (document.body.dataset.room !== kind) announce(`The room: ${label}`);
  document.body.dataset.room = kind;
  say($("room-state"), label);
  say($("room-open"), short);
  $("room-open").setAttribute("aria-label", `The room: ${short}`);
}
