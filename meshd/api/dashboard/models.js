// The Add a model dialog: puts a model on the room's list, and shows the list with each model's state.

import { $, count, el, keyed, patch, percent, say } from "./dom.js";
import { ApiError, post } from "./http.js";
import { button } from "./widgets.js";

const TIMEOUT_MS = 30000;
let changed = () => {};

// `onChange` is called when the list was changed here, with the name of the model if one was added.
export function startModels(onChange) {
  changed = onChange;
  $("add-model-form").addEventListener("submit", async (event) => {
    event.preventDefault();
    const { name } = event.target.elements;
    if (await order("load", name.value.trim())) event.target.reset();
    else name.select();
  });
}

export function openModels() {
  say($("add-model-why"), "");
  $("add-model").showModal();
  $("add-model-form").elements.name.focus();
}

async function order(action, model) {
  say($("add-model-why"), "");
  try {
    const response = await post(`/admin/${action}`, { model, room: true }, AbortSignal.timeout(TIMEOUT_MS));
    changed(action === "load" ? (await response.json()).model : null);
    return true;
  } catch (error) {
    const refusal = error.code === "forbidden" ? "Your key may not change the room's models." : error.message;
    say($("add-model-why"), error instanceof ApiError ? refusal : "The node does not answer. Try again.");
    return false;
  }
}

// `listed`: the models of GET /mesh/models.
export function showModels(listed) {
  const make = ({ name }) => {
    const remove = button("Remove", () => order("unload", name));
    remove.setAttribute("aria-label", `Remove ${name}`);
    return el("li", {}, el("div", { class: "grow" }), remove);
  };
  const update = (item, model) =>
    patch(item.firstChild, [
      el("b", {}, model.name),
      el("p", { class: model.state === "failed" ? "failed" : "muted" }, words(model)),
      model.state === "loading" && el("progress", { value: model.progress, "aria-label": model.name }),
      ...(model.state === "failed" ? [] : model.left_out).map(({ name, reason }) =>
        el("p", { class: "muted" }, `${name} takes no part: ${reason}`),
      ),
    ]);
  keyed($("add-model-list"), listed, ({ name }) => name, make, update);
}

function words({ state, stage, progress, replicas, reason }) {
  if (state === "ready") return `Ready, ${count(replicas, "replica")}`;
  if (state === "loading") return `${stage === "download" ? "Downloading" : "Loading"}, ${percent(progress)}`;
  return state === "failed" ? reason : "Loads when you ask";
}
