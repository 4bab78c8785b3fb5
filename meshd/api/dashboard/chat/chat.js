// The chat: the open conversation, the message box and the list of chats. An answer continues while another chat is open.

import { startAttachments, takeAttachments } from "./attachments.js";
import { complete, isCutOff } from "./completion.js";
import { $, el, icon, keyed, patch, say } from "../dom.js";
import {
  asMarkdown,
  chatById,
  deleteChat,
  findChats,
  newChat,
  newSeed,
  newTurn,
  saveChat,
  startHistory,
  titleOf,
} from "./history.js";
import { settings } from "./settings.js";
import { load, names, remove, save } from "../storage.js";
import { fillTurn, isSendKey, makeTurn } from "./turn.js";
import { withCorrection, withRetry, withVersion } from "./versions.js";
import { announce, toast, tool } from "../widgets.js";

const DRAW_MS = 50;
const NEAR_END_PX = 40;
const running = new Map(); // This map holds the AbortController of each chat that is generating.
// This storage key marks a chat that is being rendered. If it is still set at startup, that chat froze the page.
const DRAWING = "drawing.";
const stuck = new Set(names(DRAWING).map((name) => name.slice(DRAWING.length)));
let drawingMs = 0; // This is the duration of the last render.
let chat = newChat();
let models = null;
let arrived = null; // This is the chat imported from a link, if any.
let drawTimer = null;
let following = true; // The view scrolls automatically until the user scrolls up.

export const openChat = () => chat;

// `picker` provides current(), choose(name) and status(name). `carried` is a chat imported from another node, or null.
export function startChat(picker, carried) {
  models = picker;
  startHistory(() => {
    if (!running.has(chat)) chat = chatById(chat.id) ?? newChat();
    drawAll();
  });
  if (carried && isNewer(carried)) {
    arrived = carried;
    store(carried);
  }
  startComposer();
  startAttachments(picker.current);
  startInstructions();
  startScrolling();
  $("chat-new").addEventListener("click", () => open(newChat()));
  $("chat-save").addEventListener("click", download);
  $("history-search").addEventListener("input", drawList);
  // A phone may kill a hidden tab without firing any further event.
  document.addEventListener("visibilitychange", () => [...running.keys()].forEach((each) => store(each)));
  const last = chatById(carried?.id ?? load("open")) ?? chat;
  if (stuck.has(last.id)) toast("The last chat could not be displayed. Open it from the list to see it as plain text.");
  open(stuck.has(last.id) ? chat : last);
}

const isNewer = ({ id, updated }) => updated > (chatById(id)?.updated ?? -1);

// Adds chats from another node's page. They keep their dates, and so their order.
export function takeChats(carried) {
  for (const each of carried.filter(isNewer)) store(each, each.updated);
  drawList();
}

// Retries an imported chat's last request if its response was interrupted. The same seed gives the same text.
export function answerAgain(options) {
  const turn = chat.turns.at(-1);
  if (chat === arrived && isCutOff(turn))
    ask(turn, chat.turns.length - 1, { options, seed: turn.seed || newSeed(), again: true });
}

function open(chosen) {
  chat = chosen;
  following = true;
  save("open", chat.id);
  if (chat.turns.at(-1)?.model) models.choose(chat.turns.at(-1).model);
  $("sidebar-drawer").close();
  drawAll();
  focusComposer();
}

function store(changed, updated) {
  if (!saveChat(changed, updated))
    toast("This chat is not saved: the browser's storage is full or blocked. Delete old chats, or allow site data.");
}

// Sends a message as turn `index`, and returns whether it was accepted. An existing turn is kept as an alternative
// version, unless `again` is set or it has nothing to keep.
function ask({ question, pictures = [], files = [] }, index = chat.turns.length, how = {}) {
  const { options = settings(), seed = newSeed(), again = false } = how;
  if (running.has(chat) || !(question.trim() || pictures.length || files.length)) return false;
  const turn = newTurn({ question: question.trimEnd(), pictures, files, model: models.current(), seed });
  const old = chat.turns[index];
  const isEmpty = old === chat.turns.at(-1) && old?.question === turn.question && !old.answer && !old.reasoning;
  chat.turns = withRetry(chat.turns, index, turn, again || isEmpty);
  chat.system ??= options.system ?? "";
  answer(chat, { ...options, system: chat.system });
  return true;
}

async function answer(asked, options) {
  const stop = new AbortController();
  const [earlier, turn] = [asked.turns.slice(0, -1), asked.turns.at(-1)];
  running.set(asked, stop);
  store(asked);
  open(asked);
  const status = () => models.status(turn.model);
  await complete({ turn, earlier, settings: options, signal: stop.signal, status, changed: drawSoon });
  running.delete(asked);
  if (chatById(asked.id)) store(asked); // The chat may have been deleted in the meantime.
  drawAll();
  if (asked === chat) announce(turn.error || $("chat-log").lastChild.querySelector(".theirs .words").textContent);
}

// Replaces the turns of the open chat. Returns false if that is not possible now.
function change(turns) {
  if (running.has(chat)) return false;
  chat.turns = turns;
  store(chat);
  drawAll();
  return true;
}

function correct(index, text) {
  const { question, model, answer: before } = chat.turns[index];
  if (text === before || !text.trim()) return text === before;
  return change(withCorrection(chat.turns, index, newTurn({ question, model, answer: text, note: "edited" })));
}

const instructions = () => chat.system ?? settings().system ?? "";

function startInstructions() {
  const edit = () => {
    $("instructions-text").value = instructions();
    $("instructions").showModal();
    $("instructions-text").focus();
  };
  for (const id of ["instructions-open", "instructions-shown"]) $(id).addEventListener("click", edit);
  $("settings").addEventListener("close", drawAll);
  $("instructions-form").addEventListener("submit", (event) => {
    event.preventDefault();
    chat.system = $("instructions-text").value.trim();
    if (chat.turns.length) store(chat);
    $("instructions").close();
    drawAll();
  });
}

function download() {
  const href = URL.createObjectURL(new Blob([asMarkdown(chat)], { type: "text/markdown" }));
  el("a", { href, download: `${titleOf(chat)}.md` }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

// --- the message box ---

function startComposer() {
  const field = $("chat-text");
  const fit = () => {
    field.style.height = "auto";
    field.style.height = `${field.scrollHeight}px`;
  };
  field.addEventListener("input", fit);
  field.addEventListener("keydown", (event) => {
    if (!isSendKey(event)) return;
    event.preventDefault();
    if (!running.has(chat)) $("chat-form").requestSubmit();
  });
  $("chat-form").addEventListener("submit", async (event) => {
    event.preventDefault();
    if (running.has(chat)) return running.get(chat).abort();
    const attachments = await takeAttachments();
    if (!attachments || !ask({ question: field.value, ...attachments })) return;
    field.value = "";
    fit();
  });
  document.addEventListener("keydown", (event) => {
    if (event.key === "Escape" && !event.isComposing && !document.querySelector("dialog[open]")) running.get(chat)?.abort();
  });
  for (const suggestion of $("suggestions").children)
    suggestion.addEventListener("click", () => ask({ question: suggestion.textContent }));
}

// On a phone, the focus would raise the keyboard over the answer.
function focusComposer() {
  if (!matchMedia("(pointer: coarse)").matches) $("chat-text").focus();
}

// --- the conversation ---

function startScrolling() {
  const pane = $("chat-scroll");
  let top = 0;
  const follow = () => following && pane.scrollTo(0, pane.scrollHeight);
  pane.addEventListener("scroll", () => {
    following = pane.scrollHeight - pane.scrollTop - pane.clientHeight < NEAR_END_PX || (following && pane.scrollTop >= top);
    top = pane.scrollTop;
    $("chat-end").hidden = following;
  });
  $("chat-end").addEventListener("click", () => {
    following = true;
    follow();
    focusComposer();
  });
  const observer = new ResizeObserver(follow);
  for (const each of [pane, $("chat-log")]) observer.observe(each);
}

// Schedules a render. Slow renders run less often, to keep the page responsive.
function drawSoon() {
  const draw = () => {
    drawTimer = null;
    drawTurns();
  };
  drawTimer ??= setTimeout(draw, Math.max(DRAW_MS, 2 * drawingMs));
}

export function drawTurns() {
  const make = (index) =>
    makeTurn({
      ask: (question) => ask({ ...chat.turns[index], question }, index),
      correct: (text) => correct(index, text),
      show(version) {
        if (version >= 0 && version <= chat.turns[index].others.length) change(withVersion(chat.turns, index, version));
      },
    });
  $("chat-log").dataset.running = running.has(chat);
  const isPlain = stuck.has(chat.id);
  const isRunning = (index) => running.has(chat) && index === chat.turns.length - 1;
  const fill = (item, index) => fillTurn(item, chat.turns[index], isRunning(index), isPlain);
  const began = performance.now();
  save(DRAWING + chat.id, true);
  keyed($("chat-log"), [...chat.turns.keys()], (index) => `${chat.id} ${index}`, make, fill);
  $("chat-log").getBoundingClientRect(); // Force layout, so that it counts as part of the render.
  if (!isPlain) remove(DRAWING + chat.id);
  drawingMs = performance.now() - began;
}

function drawAll() {
  const empty = chat.turns.length === 0;
  document.title = empty ? "meshd" : `${titleOf(chat)} – meshd`;
  $("welcome").hidden = !empty;
  $("chat-log").hidden = $("chat-save").hidden = empty;
  $("instructions-shown").hidden = !instructions();
  say($("instructions-shown").lastElementChild, instructions());
  $("chat-send").setAttribute("aria-label", running.has(chat) ? "Stop" : "Send");
  patch($("chat-send"), [icon(running.has(chat) ? "stop" : "up")]);
  drawTurns();
  drawList();
}

// --- the list of chats ---

function drawList() {
  const search = $("history-search").value.trim();
  const found = findChats(search);
  keyed(
    $("history-list"),
    found,
    ({ id }) => id,
    makeEntry,
    ({ children: [title, trash] }, each) => {
      say(title, titleOf(each));
      title.title = new Date(each.updated).toLocaleString();
      title.setAttribute("aria-current", each.id === chat.id);
      trash.setAttribute("aria-label", `Delete: ${titleOf(each)}`);
    },
  );
  say($("history-note"), found.length ? "" : search ? "No chat contains that text." : "Your chats stay in this browser.");
}

function makeEntry({ id }) {
  const title = el("button", { class: "menu-item", on: { click: () => open(chatById(id)) } });
  return el(
    "li",
    {},
    title,
    tool("trash", "Delete", () => discard(chatById(id))),
  );
}

function discard(unwanted) {
  if (!confirm(`Delete “${titleOf(unwanted)}”?`)) return;
  running.get(unwanted)?.abort();
  deleteChat(unwanted);
  remove(DRAWING + unwanted.id);
  if (unwanted.id === chat.id) chat = newChat();
  drawAll();
  $("chat-new").focus();
}
