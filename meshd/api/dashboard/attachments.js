// The pictures that go with the next question: from a file, the clipboard, a drop, or a phone's camera.
// The browser turns them upright and shrinks them, because a chat must fit its storage and is sent whole with every turn.

import { $, el } from "./dom.js";
import { toast, tool } from "./widgets.js";

const LONGEST_PX = 1536;
const QUALITY = 0.85;
const MOST = 8;
let attached = [];
let reading = Promise.resolve();

export function startAttachments() {
  for (const name of ["chat-file", "chat-camera"]) {
    const input = $(`${name}-input`);
    $(name).addEventListener("click", () => input.click());
    input.addEventListener("change", () => {
      attach([...input.files]);
      input.value = ""; // or the same file could not be chosen again
    });
  }
  // Office programs put a picture of the copied text beside that text.
  $("chat-text").addEventListener("paste", (event) => {
    if (!event.clipboardData.types.includes("text/rtf")) take(event, event.clipboardData);
  });
  addEventListener("dragover", (event) => event.dataTransfer.types.includes("Files") && event.preventDefault());
  addEventListener("drop", (event) => take(event, event.dataTransfer));
}

// Returns the attached pictures as data: URLs, once all are read, and empties the tray.
export async function takeAttachments() {
  await reading;
  const taken = attached;
  show([]);
  return taken;
}

export const thumbnail = (url, index) => el("img", { class: "thumbnail", src: url, alt: `Picture ${index + 1}` });

function take(event, { files }) {
  if (!files.length) return;
  event.preventDefault();
  attach([...files]);
}

function attach(files) {
  reading = reading.then(async () => {
    for (const file of files) {
      if (attached.length >= MOST) return toast(`A question can have ${MOST} pictures.`);
      try {
        const url = await shrunk(file);
        show([...attached, url]);
      } catch {
        toast(`This browser cannot read ${file.name} as a picture.`);
      }
    }
  });
}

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

function show(urls) {
  attached = urls;
  const remove = (index) => {
    show(attached.filter((_, at) => at !== index));
    $("chat-file").focus();
  };
  const item = (url, index) =>
    el(
      "li",
      {},
      thumbnail(url, index),
      tool("close", `Remove picture ${index + 1}`, () => remove(index)),
    );
  $("chat-tray").replaceChildren(...urls.map(item));
  $("chat-tray").hidden = !urls.length;
}
