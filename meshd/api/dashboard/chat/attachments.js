// Manages the images and documents attached to the next message, from a file, the clipboard, a drop or a camera.
// Images are rotated upright and downscaled, because a chat must fit in local storage and is resent with every turn.

import { $, el, icon, prose } from "../dom.js";
import { readDocument, TooLong, Unreadable } from "./files.js";
import { button, toast, tool } from "../widgets.js";

const LONGEST_PX = 1536;
const QUALITY = 0.85;
const MOST = 8;
const PICTURE = /\.(png|jpe?g|gif|webp|bmp|avif|hei[cf]|tiff?)$/i;
let attached = []; // Each item is an image ({url}), a document, or a failure ({name, error}).
let reading = Promise.resolve();
let model = null;

// `chosen` returns the name of the model that will read the documents.
export function startAttachments(chosen) {
  model = chosen;
  for (const name of ["chat-file", "chat-camera"]) {
    const input = $(`${name}-input`);
    $(name).addEventListener("click", () => input.click());
    input.addEventListener("change", () => {
      attach([...input.files]);
      input.value = ""; // Reset the input, so that the same file can be chosen again.
    });
  }
  // Office programs put an image of the copied text on the clipboard along with the text.
  $("chat-text").addEventListener("paste", (event) => {
    if (!event.clipboardData.types.includes("text/rtf")) take(event, event.clipboardData);
  });
  addEventListener("dragover", (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
  addEventListener("drop", (event) => take(event, event.dataTransfer));
}

// Waits for all attachments, clears the tray and returns {pictures, files}. Returns null if a file was rejected.
export async function takeAttachments() {
  await reading;
  const taken = attached;
  const refused = taken.find(({ error }) => error);
  if (refused) toast(`${refused.name} cannot be sent. Remove it first.`);
  else show([]);
  return refused ? null : { pictures: taken.flatMap(({ url }) => url ?? []), files: taken.filter(({ text }) => text) };
}

export const thumbnail = (url, index) => el("img", { class: "thumbnail", src: url, alt: `Picture ${index + 1}` });

const label = ({ name, note }) => [icon("file"), el("span", {}, el("b", {}, name), el("span", { class: "muted" }, note))];

// Renders an attached document that expands to show the text that the model receives.
export const sheet = (file) =>
  el("details", { class: "sheet" }, el("summary", {}, label(file)), el("pre", { tabindex: 0, dir: "auto" }, file.text));

function take(event, { files }) {
  if (!files.length) return;
  event.preventDefault();
  attach([...files]);
}

function attach(files) {
  reading = reading.then(async () => {
    for (const file of files) {
      if (attached.length >= MOST) return toast(`A message can have at most ${MOST} attachments.`);
      const isPicture = PICTURE.test(file.name) || (file.type.startsWith("image/") && file.type !== "image/svg+xml");
      await (isPicture ? attachPicture : attachDocument)(file);
    }
  });
}

async function attachPicture(file) {
  try {
    const url = await shrunk(file);
    show([...attached, { url }]);
  } catch {
    toast(`This browser cannot read ${file.name} as an image. Save it as PNG or JPEG, and attach it again.`);
  }
}

async function attachDocument(file) {
  const used = attached.reduce((sum, { tokens = 0 }) => sum + tokens, 0);
  const pending = { name: file.name, note: "Reading …" };
  show([...attached, pending]);
  const read = await readDocument(file, model(), used).catch((error) => ({
    name: file.name,
    error: error instanceof Unreadable ? error.message : "The browser cannot open this file. Attach it again, or paste its text.",
    beginning: error instanceof TooLong && error.beginning,
  }));
  replace(pending, read);
}

const replace = (old, ...others) => show(attached.flatMap((each) => (each === old ? others : [each])));

async function shrunk(file) {
  const bitmap = await createImageBitmap(file);
  const scale = Math.min(1, LONGEST_PX / Math.max(bitmap.width, bitmap.height));
  const canvas = el("canvas", { width: Math.ceil(bitmap.width * scale), height: Math.ceil(bitmap.height * scale) });
  const pen = Object.assign(canvas.getContext("2d"), { fillStyle: "white", imageSmoothingQuality: "high" });
  pen.fillRect(0, 0, canvas.width, canvas.height);
  pen.drawImage(bitmap, 0, 0, canvas.width, canvas.height);
  bitmap.close();
  return canvas.toDataURL("image/jpeg", QUALITY);
}

function show(items) {
  attached = items;
  const pictures = items.filter(({ url }) => url);
  const swap = (...change) => {
    replace(...change);
    $("chat-text").focus({ preventScroll: true });
  };
  const item = (each) => {
    const { url, name, error, beginning } = each;
    const remove = tool("close", `Remove ${url ? `picture ${pictures.indexOf(each) + 1}` : name}`, () => swap(each));
    if (url) return el("li", {}, thumbnail(url, pictures.indexOf(each)), remove);
    const shorter = beginning && button(`Attach ${beginning.kept}`, () => swap(each, beginning));
    const words = label({ name, note: error ? prose(error) : each.note });
    if (shorter) words.at(-1).append(shorter);
    return el("li", { class: error ? "sheet refused" : "sheet" }, words, remove);
  };
  $("chat-tray").replaceChildren(...items.map(item));
  $("chat-tray").hidden = !items.length;
}
