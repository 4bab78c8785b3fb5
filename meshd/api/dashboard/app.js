// Starts the page's parts and connects them to the room's feed.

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

const statuses = new Map(); // model -> its status when it was last shown
let wanted = load("model") ?? "";
let view = null;

const picker = {
  // The wanted model while the room has it, else the room's own.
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
    wanted = fullName(wanted); // a model that was added by its short name has arrived
    view = viewOf(room, wanted);
    if (view.model) statuses.set(view.model, view.status);
    showStatus(view, picker.current());
    showPrompts(room.status);
    answers.showRoom(view);
    showModels(view);
    showDevices(view);
    drawTurns(); // with the models' short names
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
history.replaceState(null, "", location.pathname); // keeps the key out of screenshots and bookmarks
addEventListener("hashchange", () => location.hash.includes("key=") && location.reload()); // a new link in the same tab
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
