// Requests to the node that served the page, with the API key.

import { currentKey, replaceRefusedKey } from "./key.js";
import { knowsKey, needsProof } from "./proof.js";

const SILENCE_MS = 40000; // idle streams send a comment at least every 15 s
let wasProven = false;

// The node's error document: `code`, `message` and what else the error has.
export class ApiError extends Error {
  constructor(fields) {
    super(fields.message);
    this.code = fields.code;
    this.fields = fields;
  }
}

// Returns a successful response or throws ApiError. If the key is refused, asks for another and repeats the request.
export async function call(path, options = {}) {
  for (;;) {
    const key = currentKey();
    const sendsKey = key && (await mayGetKey(key, options.signal));
    // A node that has never known the key may need none. After a proof, a server without one may be a stranger.
    if (wasProven && !sendsKey) {
      if (key === currentKey()) await replaceRefusedKey();
      continue;
    }
    // X-Mesh-Page tells the node that this is its own page, also where a proxy has replaced the Host.
    const headers = { ...options.headers, "X-Mesh-Page": "1", ...(sendsKey ? { Authorization: `Bearer ${key}` } : {}) };
    const response = await fetch(path, { cache: "no-store", ...options, headers, credentials: "omit" });
    if (response.ok) return response;
    const body = await response.json().catch(() => null); // a proxy's error page is not JSON
    if (response.status !== 401) throw new ApiError(body?.error ?? { message: `the node answered HTTP ${response.status}` });
    if (key === currentKey()) await replaceRefusedKey();
  }
}

async function mayGetKey(key, signal) {
  if (!needsProof(location.origin)) return true;
  const isProven = await knowsKey(location.origin, key, signal ?? AbortSignal.timeout(SILENCE_MS));
  wasProven ||= isProven;
  return isProven;
}

export const post = (path, body, signal, method = "POST") =>
  call(path, { method, headers: { "Content-Type": "application/json" }, body: JSON.stringify(body), signal });

// The JSON documents of a stream of server-sent events. The stream ends if it is silent for too long.
export async function* eventsOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  try {
    for (;;) {
      const watchdog = setTimeout(() => reader.cancel(), SILENCE_MS);
      const { value, done } = await reader.read().finally(() => clearTimeout(watchdog));
      if (done) return;
      rest += value;
      const frames = rest.split("\n\n");
      rest = frames.pop();
      for (const frame of frames) {
        const data = frame
          .split("\n")
          .filter((line) => line.startsWith("data:"))
          .map((line) => line.slice(5).trim())
          .join("\n");
        if (data === "[DONE]") return;
        if (data) yield JSON.parse(data);
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}
