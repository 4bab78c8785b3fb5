// Before the API key is sent to another machine over plain HTTP, that machine must prove that it knows the key.
// After a network change, its address may belong to an untrusted host. See also meshd/client/key_policy.py.

import { isLoopback } from "./room/room.js";
// Browsers offer crypto.subtle only to HTTPS pages.
import { bytesToHex, concatBytes, hmac, sha256, utf8ToBytes } from "./vendor/noble-hashes.js";

const NONCE_BYTES = 16;
const unproven = new Set();

// Returns whether the server's most recent successful response to a challenge lacked a valid proof.
export const lacksProof = (origin) => unproven.has(origin);

export const needsProof = (origin) => origin.startsWith("http:") && !isLoopback(origin.replace(/^http:\/\/|:\d+$/g, ""));

// Returns true if the server proves that it knows the key, and false if it says that it does not. Otherwise it throws.
export async function knowsKey(origin, key, signal) {
  const sign = (label, bytes) => bytesToHex(hmac(sha256, sha256(utf8ToBytes(key)), concatBytes(utf8ToBytes(label), bytes)));
  const nonce = crypto.getRandomValues(new Uint8Array(NONCE_BYTES));
  const challenge = bytesToHex(nonce) + sign("meshd challenge", nonce);
  const options = { method: "HEAD", cache: "no-store", credentials: "omit", redirect: "error", signal };
  const response = await fetch(`${origin}/healthz?challenge=${challenge}`, options);
  const proof = response.headers.get("X-Mesh-Proof");
  unproven.delete(origin);
  if (proof === "unknown-key") return false;
  if (proof === sign("meshd address", utf8ToBytes(challenge))) return true;
  if (response.ok) unproven.add(origin);
  throw new TypeError(`${origin} did not prove that it is a node of this room`);
}
