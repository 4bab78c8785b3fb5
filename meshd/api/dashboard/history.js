// The chats, kept in this browser only. Each has its own storage entry, so two tabs do not overwrite each other's chats.
// A chat is {id, updated, turns}; a turn is a question with its answer.

import { load, names, remove, save, watch } from "./storage.js";

const ENTRY = "chat.";
const TEXTS = ["question", "answer", "reasoning", "model", "speed", "note", "error", "seed"];
const LISTS = ["route", "recoveries"];
const PICTURE = /^data:image\/jpeg;base64,/; // as attachments.js makes them; any other address would be loaded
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
export const newChat = () => ({ id: crypto.getRandomValues(new Uint32Array(2)).join("-"), updated: 0, turns: [] });

export const newSeed = () => String(crypto.getRandomValues(new Uint32Array(1))[0]);

// Returns a complete turn. Missing or mistyped fields are empty.
export function newTurn(fields) {
  const text = (value) => (typeof value === "string" ? value : "");
  return Object.fromEntries([
    ...TEXTS.map((name) => [name, text(fields?.[name])]),
    ...LISTS.map((name) => [name, Array.isArray(fields?.[name]) ? fields[name].map(text) : []]),
    ["pictures", Array.isArray(fields?.pictures) ? fields.pictures.filter((url) => PICTURE.test(text(url))) : []],
  ]);
}

// Returns the chat in an untrusted value from storage or from a link, or null.
export function decodeChat(value) {
  if (typeof value?.id !== "string" || !Array.isArray(value.turns) || !value.turns.length) return null;
  return { id: value.id, updated: Number.isFinite(value.updated) ? value.updated : 0, turns: value.turns.map(newTurn) };
}

export const chatById = (id) => chats.get(id);
export const titleOf = (chat) => chat.turns[0].question.replace(/\s+/g, " ").slice(0, 80) || "A picture";

// The chats that contain the text, newest first.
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

export const asMarkdown = (chat) =>
  chat.turns.map((turn) => `## You\n\n${turn.question}\n\n## ${turn.model}\n\n${turn.answer}\n`).join("\n");
