// The Invite dialog: a link and QR code for a guest's browser, or a line for another device.

import { $, count, duration, el, prose, svg } from "../dom.js";
import { ApiError, post } from "../http.js";
import { askForKey } from "../key.js";
import { button, command } from "../widgets.js";

const TIMEOUT_MS = 30000;
const QUIET_ZONE = 4; // The QR standard requires a white border of this many modules.
let pending = false;

export function startInvite() {
  $("invite-open").addEventListener("click", () => {
    reset();
    $("invite").showModal();
  });
  $("invite-form").addEventListener("submit", (event) => {
    event.preventDefault();
    const { kind, ttl } = event.target.elements;
    request("/admin/invite", { ask_only: kind.value === "ask", ttl_s: Number(ttl.value) }, invitation);
  });
  $("invite-revoke").addEventListener("click", () => {
    if (!confirm("Revoke all invites? Guests lose access at once.")) return;
    request("/admin/invite/revoke", {}, revocation);
  });
}

function reset() {
  $("invite-form").hidden = false;
  $("invite-result").replaceChildren();
}

async function request(path, body, render) {
  if (pending) return;
  pending = true;
  try {
    const response = await post(path, body, AbortSignal.timeout(TIMEOUT_MS));
    $("invite-result").replaceChildren(...render(await response.json()).filter(Boolean));
    $("invite-form").hidden = true;
  } catch (error) {
    $("invite-result").replaceChildren(...failure(error));
  }
  pending = false;
  $("invite-result").focus();
}

function failure(error) {
  const line = (text) => el("p", { class: "failed" }, prose(text));
  if (error.code !== "forbidden")
    return [line(error instanceof ApiError ? error.message : "The node does not answer. Try again.")];
  return [
    line("Your API key may not invite others. Ask the room's owner for an invite, or use the key from 'meshd key show --api'."),
    button("Use another key", () => askForKey({ required: false }).then(reset)),
  ];
}

function invitation({ ask_only, line, link, qr, allows, notice, expires_s, trust }) {
  return [
    ...(trust ? trusting(trust) : []),
    qrCode(qr, "the invite"),
    el(
      "b",
      {},
      ask_only ? "Scan this with a phone on the same network, or send the link." : "Open this link on the other device.",
    ),
    command(link),
    ...(ask_only ? [] : [el("b", {}, "Or paste this line into a terminal on that device."), command(line)]),
    el("p", { class: "muted" }, allows),
    el("p", { class: "muted" }, `Expires in ${duration(expires_s)}.`),
    notice && el("p", { class: "notice" }, prose(notice)),
  ];
}

// Renders the instructions for installing the room's CA certificate on a phone.
function trusting({ steps, link, sha256, qr }) {
  return [
    qrCode(qr, "the room's certificate"),
    ...steps.split("\n").map((step) => el("p", {}, step)),
    command(link),
    el("p", { class: "muted" }, `SHA-256: ${sha256}`),
  ];
}

function revocation({ revoked, unreached }) {
  return [
    el("p", {}, `${count(revoked, "invite")} revoked. Devices that have joined stay in the room.`),
    unreached.length > 0 &&
      el("p", { class: "failed" }, `These devices were not reached, so invites may still work there: ${unreached.join(", ")}.`),
  ];
}

// `rows`: strings of "0" and "1", where "1" is dark.
function qrCode(rows, what) {
  const size = rows.length + 2 * QUIET_ZONE;
  const modules = rows.flatMap((row, y) => [...row].map((bit, x) => (bit === "1" ? `M${x} ${y}h1v1h-1z` : "")));
  const viewBox = `${-QUIET_ZONE} ${-QUIET_ZONE} ${size} ${size}`;
  return svg(
    "svg",
    { class: "qr", viewBox, role: "img", "aria-label": `QR code of ${what}` },
    svg("path", { d: modules.join("") }),
  );
}
