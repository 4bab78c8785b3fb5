// Extracts a document's text, using the node for PDFs. Returns {name, text, note}, or throws Unreadable.

import { count, sentence } from "../dom.js";
import { ApiError, post } from "../http.js";

const MAX_BYTES = 20 * 2 ** 20;
const MAX_CHARS = 2000000;
const CHARS_PER_TOKEN = 10; // This is an upper bound for any tokenizer.
// Documents may fill this fraction of the context. The rest is for the message and the response.
const DOCUMENTS_SHARE = 0.85;
const TOKENIZE_MS = 8000;
const OFFICE = /\.(docx?|xlsx?|pptx?|od[tsp]|pages|rtf|epub)$/i;

export class Unreadable extends Error {}

// The document exceeds the context length. `beginning` is the part that fits.
export class TooLong extends Unreadable {
  constructor(message, beginning) {
    super(message);
    this.beginning = beginning;
  }
}

// `used` is the token count of the message's other documents.
export async function readDocument(file, model, used) {
  if (file.size > MAX_BYTES) throw new Unreadable("The file is larger than 20 MB. Attach a smaller file, or a part of it.");
  const bytes = new Uint8Array(await file.arrayBuffer());
  if (OFFICE.test(file.name)) throw new Unreadable("This format cannot be read. Save it as PDF or as plain text.");
  const context = (await tokenize(model, "Hello"))?.max_model_len;
  const most = Math.min(MAX_CHARS, (context ?? Infinity) * CHARS_PER_TOKEN);
  const isPdf = /\.pdf$/i.test(file.name) || String.fromCharCode(...bytes.subarray(0, 5)) === "%PDF-";
  const { text, notes, share = 1 } = isPdf ? await readPdf(file, most) : decodeText(bytes);
  const named = (part, ...words) => ({ name: file.name, ...part, note: words.filter(Boolean).join(" · ") });
  // If no tokenizer is available yet, as during a download, the request itself reports an overflow.
  const part = context
    ? await fitting(text.slice(0, most), model, context * DOCUMENTS_SHARE - used)
    : { text: text.slice(0, most) };
  const size = part.tokens && count(part.tokens, "token");
  if (part.text === text && share === 1) return named(part, ...notes, size);
  const kept = `the first ${Math.max(1, Math.floor((100 * share * part.text.length) / text.length))} %`;
  const limit = context ? `this model, which reads ${count(context, "token")} in all` : "a chat";
  throw new TooLong(`The file is too long for ${limit}.`, part.text ? { ...named(part, kept, size), kept } : null);
}

// Returns the longest prefix that has at most `room` tokens, to within 20%.
async function fitting(whole, model, room) {
  for (let length = whole.length; length > 0 && room >= 1; length = Math.floor(length * 0.8)) {
    const text = whole.slice(0, length).replace(/[\ud800-\udbff]$/, "");
    const counted = await tokenize(model, text);
    if (!counted || counted.count <= room) return { text, tokens: counted?.count };
  }
  return { text: "" };
}

async function tokenize(model, prompt) {
  try {
    return await (await post("/tokenize", { model: model || undefined, prompt }, AbortSignal.timeout(TOKENIZE_MS))).json();
  } catch (error) {
    return error.code === "context_length_exceeded" ? { count: Infinity } : null;
  }
}

async function readPdf(file, most) {
  const url = await new Promise((resolve, reject) => {
    const reader = Object.assign(new FileReader(), { onload: () => resolve(reader.result), onerror: reject });
    reader.readAsDataURL(file);
  });
  try {
    const { pages, total_pages } = await (await post("/pdf", { data: url.split(",").at(-1), max_chars: most })).json();
    const blank = pages.filter((page) => !page).length;
    const notes = [count(total_pages, "page"), blank > 0 && `${blank} without text`];
    return { text: pages.filter(Boolean).join("\n\n"), notes, share: pages.length / total_pages };
  } catch (error) {
    if (!(error instanceof ApiError)) throw new Unreadable("The node does not answer. Try again.");
    throw new Unreadable(sentence(error.message));
  }
}

// Decodes UTF-8 or UTF-16, with or without a byte order mark, or Windows-1252.
function decodeText(bytes) {
  const encoding = encodingOf(bytes);
  const whole = new TextDecoder(encoding).decode(bytes);
  // Tolerate a few control bytes, such as zeros in a log after a power failure. Binary files have many.
  if (countOf(/\0+|[\x01-\x06\x10-\x17]/g, whole) > Math.max(1, whole.length / 100))
    throw new Unreadable("The file is neither text, a PDF nor an image. Convert it to one of these formats.");
  const text = whole.replaceAll("\0", "").replace(/\r\n?/g, "\n").trimEnd();
  if (!text) throw new Unreadable("The file is empty.");
  if (encoding !== "windows-1252") {
    const damaged = countOf(/\ufffd/g, text);
    return { text, notes: [damaged > 0 && count(damaged, "damaged character")] };
  }
  // Long runs of non-ASCII characters indicate a non-Western encoding, such as Cyrillic, Greek or Chinese.
  if (countOf(/[^\0-\x7f]{4}/g, text) > countOf(/[^\0-\x7f]/g, text) / 12)
    throw new Unreadable("The file's encoding is neither Unicode nor Western. Save it as UTF-8.");
  return { text, notes: ["not Unicode, read as Windows-1252"] };
}

const countOf = (pattern, text) => text.match(pattern)?.length ?? 0;

function encodingOf(bytes) {
  const marked = { 0xfffe: "utf-16le", 0xfeff: "utf-16be", 0xefbb: "utf-8" }[(bytes[0] << 8) | bytes[1]];
  if (marked) return marked;
  // Without a byte order mark, UTF-16 is recognised by the zero byte next to each ASCII character.
  const sample = bytes.subarray(0, 4096);
  const [even, odd] = [0, 1].map((parity) => sample.filter((byte, index) => byte === 0 && index % 2 === parity).length);
  if (Math.max(even, odd) > Math.max(4 * Math.min(even, odd), sample.length / 100)) return odd > even ? "utf-16le" : "utf-16be";
  // A few invalid bytes, as in a truncated file, do not rule out UTF-8.
  const text = new TextDecoder().decode(bytes);
  return countOf(/\ufffd/g, text) > countOf(/[^\0-\x7f\ufffd]/g, text) ? "windows-1252" : "utf-8";
}
