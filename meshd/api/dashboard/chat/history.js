// The chats, kept in this browser only. Each has its own storage entry, so two tabs do not overwrite each other's chats.
// A chat is {id, updated, system, turns}; a turn is a question with its answer. `system` is null until the chat has instructions
// of its own. versions.js explains a turn's `others`.

import { shownName } from "../room/room.js";
import { load, names, remove, save, watch } from "../storage.js";
import { errorCodeOf } from "./translator.js";

const ENTRY = "chat.";
const TEXTS = ["question", "answer", "reasoning", "model", "speed", "note", "error", "seed"];
const LISTS = ["route", "recoveries"];
// Only the data URLs from attachments.js are allowed, because the browser would fetch other URLs.
const PICTURE = /^data:image\/jpeg;base64,/;
const MAX_FORKS = 500; // This limits the nesting depth of conversation branches.
const chats = new Map();

export function startHistory(changedElsewhere) {
  const read = (name) => {
    const chat = decodeChat(load(name));
    if (chat) chats.set(chat.id, chat);
    else chats.delete(name.slice(ENTRY.length));
  };
  names(ENTRY).forEach(read);
  watch((name) => {
    if (!name.startsWith(ENTRY)) return;
    read(name);
    changedElsewhere();
  });
}

// crypto.randomUUID does not exist over plain HTTP.
export const newChat = () => ({ id: crypto.getRandomValues(new Uint32Array(2)).join("-"), updated: 0, system: null, turns: [] });

export const newSeed = () => String(crypto.getRandomValues(new Uint32Array(1))[0]);

// Returns a complete turn. Missing or mistyped fields are empty.
export function newTurn(fields, depth = 0) {
  const list = (value) => (Array.isArray(value) ? value : []);
  const text = (value) => (typeof value === "string" ? value : "");
  const others = list(depth < MAX_FORKS && fields?.others).filter((turns) => list(turns).length);
  return {
    ...Object.fromEntries(TEXTS.map((name) => [name, text(fields?.[name])])),
    ...Object.fromEntries(LISTS.map((name) => [name, list(fields?.[name]).map(text)])),
    errorCode: text(fields?.errorCode) || errorCodeOf(text(fields?.error)),
    pictures: list(fields?.pictures).filter((url) => PICTURE.test(text(url))),
    files: list(fields?.files).map((file) => ({ name: text(file?.name), text: text(file?.text), note: text(file?.note) })),
    others: others.map((turns) => turns.map((turn) => newTurn(turn, depth + 1))),
    version: Number.isInteger(fields?.version) ? Math.max(0, Math.min(fields.version, others.length)) : 0,
  };
}

// Returns the chat in an untrusted value from storage or from a link, or null.
export function decodeChat(value) {
  if (typeof value?.id !== "string" || !Array.isArray(value.turns) || !value.turns.length) return null;
  const updated = Number.isFinite(value.updated) ? value.updated : 0;
  const system = typeof value.system === "string" ? value.system : null;
  return { id: value.id, updated, system, turns: value.turns.map((turn) => newTurn(turn)) };
}

export const chatById = (id) => chats.get(id);
export const titleOf = ({ turns: [first] }) =>
  first.question.replace(/\s+/g, " ").slice(0, 80) || first.files[0]?.name || "An image";

// Returns the chats that contain the text, newest first.
export function findChats(text) {
  const matches = (turn) => !text || `${turn.question}\n${turn.answer}`.toLowerCase().includes(text.toLowerCase());
  return [...chats.values()].filter((chat) => chat.turns.some(matches)).sort((a, b) => b.updated - a.updated);
}

// Returns whether the browser stored the chat. It stays in this tab either way.
export function saveChat(chat, updated = Date.now()) {
  chat.updated = updated;
  chats.set(chat.id, chat);
  return save(ENTRY + chat.id, chat);
}

export function deleteChat(chat) {
  chats.delete(chat.id);
  remove(ENTRY + chat.id);
}

export function asMarkdown({ system, turns }) {
  const asked = ({ files, question }) => [...files.map(({ name }) => `*Attached: ${name}*`), question].join("\n\n");
  const parts = turns.map((turn) => `## You\n\n${asked(turn)}\n\n## ${shownName(turn.model)}\n\n${turn.answer}\n`);
  return [...(system ? [`## Instructions\n\n${system}\n`] : []), ...parts].join("\n");
}
