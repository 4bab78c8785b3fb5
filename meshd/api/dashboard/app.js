// Initialises the dashboard's components and connects them to the room's live data.

import * as answers from "./room/answers.js";
import { sample } from "./room/charts.js";
import { drawTurns, startChat } from "./chat/chat.js";
import { showDetails, startDetails } from "./room/details.js";
import { showDevices, startDevices } from "./manage/devices.js";
import { $, say } from "./dom.js";
import { showEvent } from "./room/timeline.js";
import { Feed } from "./room/feed.js";
import { arrive, handover } from "./chat/handover.js";
import { decodeChat } from "./chat/history.js";
import { startInvite } from "./manage/invite.js";
import { startKey } from "./key.js";
import { showModels, startModels } from "./manage/models.js";
import { showPrompts } from "./room/prompts.js";
import { fullName, learnNames, viewOf } from "./room/room.js";
import { startSettings } from "./chat/settings.js";
import { showLost, showStatus, startPicker } from "./room/status.js";
import { load, parse, save } from "./storage.js";
import { startDialogs } from "./widgets.js";

const statuses = new Map(); // This map holds the last displayed status of each model.
let wanted = load("model") ?? "";
let view = null;

const picker = {
  // Use the selected model if the room has it, and the default model otherwise.
  current: () => (!view || view.models.some(({ name }) => name === wanted) ? wanted : view.model),
  status: (name) => statuses.get(fullName(name)) ?? view?.status,
  choose(name) {
    wanted = name;
    save("model", name);
    if (view && name !== view.model) feed.look();
  },
};

const feed = new Feed({
  model: picker.current,
  onRoom(room) {
    const first = !view;
    learnNames(room);
    wanted = fullName(wanted); // A model that was added by its short name may now have a full name.
    view = viewOf(room, wanted);
    if (view.model) statuses.set(view.model, view.status);
    showStatus(view, picker.current());
    showPrompts(room.status);
    answers.showRoom(view);
    showModels(view);
    showDevices(view);
    drawTurns(); // Redraw the chat, because the models' short names may have changed.
    showDetails(room, view);
    sample(room);
    if (first) arrive(fragment, view);
  },
  onEvent(event) {
    answers.hear(event);
    showEvent(event, answers.nameOf);
  },
  onState(state) {
    document.body.dataset.feed = state;
    say($("feed"), state);
    if (state !== "lost") return;
    showLost(view, handover());
    showPrompts({});
  },
});

const fragment = new URLSearchParams(location.hash.slice(1));
// Remove the API key from the URL, to keep it out of screenshots and bookmarks.
history.replaceState(null, "", location.pathname);
// Reload if a new link with a key is opened in the same tab.
addEventListener("hashchange", () => location.hash.includes("key=") && location.reload());
startDialogs();
startPicker(picker);
startModels((added) => (added ? picker.choose(added) : feed.look()));
startKey(fragment.get("key"));
startSettings();
startInvite();
startDevices();
startDetails();
startChat(picker, decodeChat(parse(fragment.get("chat"))));
feed.start();
