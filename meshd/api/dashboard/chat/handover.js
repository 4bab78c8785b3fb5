// Moves the session to another node's dashboard. Browser storage is per origin, so the link carries the API key and
// the chats in its URL fragment, which is never sent to a server.

import { answerAgain, openChat, takeChats } from "./chat.js";
import { count } from "../dom.js";
import { decodeChat, findChats } from "./history.js";
import { currentKey } from "../key.js";
import { isLoopback } from "../room/room.js";
import { settings } from "./settings.js";
import { parse } from "../storage.js";
import { toast } from "../widgets.js";

const MAX_FRAGMENT_CHARS = 900000; // Firefox refuses addresses over 1 MB

// Builds the fragment from the open chat and as many others as fit, newest first. `behind` counts the omitted chats.
export function handover() {
  const open = openChat();
  const fragment = new URLSearchParams({ key: currentKey() ?? "", settings: JSON.stringify(settings()) });
  let left = MAX_FRAGMENT_CHARS - String(fragment).length;
  let behind = 0;
  for (const chat of [open, ...findChats("").filter(({ id }) => id !== open.id)]) {
    const entry = [chat === open ? "chat" : "other", JSON.stringify(chat)];
    const size = `&${new URLSearchParams([entry])}`.length;
    if (size > left) behind += 1;
    else {
      fragment.append(...entry);
      left -= size;
    }
  }
  fragment.set("behind", behind);
  return fragment;
}

// Imports a link's data other than the key and the open chat. `view` is the first view of the room.
export function arrive(fragment, view) {
  const others = fragment.getAll("other").map(parse).map(decodeChat).filter(Boolean);
  let behind = Number(fragment.get("behind"));
  if (cameFrom(view.devices)) {
    takeChats(others);
    // An error would replace the text so far.
    if (view.status.kind !== "broken") answerAgain(parse(fragment.get("settings")) ?? settings());
  } else behind += others.length;
  if (behind > 0) toast(`${count(behind, "chat")} stayed behind at the previous device's address. Open that address when the device is back.`);
}

// Checks the referrer, so that an outside link cannot send requests or import many chats. It cannot be forged, and the
// dashboard sends it only on links to other nodes. A reload may keep the referrer with a fragment from elsewhere.
function cameFrom(devices) {
  if (!document.referrer || performance.getEntriesByType("navigation")[0]?.type !== "navigate") return false;
  const { protocol, hostname, port } = new URL(document.referrer);
  const there = `${protocol}//${hostname}:${port || (protocol === "https:" ? 443 : 80)}`;
  // On a device of the room, the page is open at a loopback address.
  const isThere = (http) => http === there || (isLoopback(hostname) && http?.endsWith(`:${port}`));
  return devices.some(({ http }) => isThere(http));
}
