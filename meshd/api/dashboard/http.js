// Requests to the node that served the page, with the API key.

import { currentKey, replaceRefusedKey } from "./key.js";
import { knowsKey, needsProof } from "./proof.js";

const SILENCE_MS = 40000; // A healthy stream sends a keep-alive at least every 15 s.
let wasProven = false;

// An error response from the node, with `code`, `message` and any other fields.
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
    // A node that never knew the key may not need one. A server that stops proving the key may be an impostor.
    if (wasProven && !sendsKey) {
      if (key === currentKey()) await replaceRefusedKey();
      continue;
    }
    // X-Mesh-Page identifies the dashboard to the node, even if a proxy has rewritten the Host header.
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

// Yields the JSON payloads of an SSE stream, and stops if the stream is silent for too long.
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
