// The dashboard's data source: it polls the room's state every second and streams the event log.
// The stream uses fetch, because EventSource cannot send an API key. While the stream is down, events arrive with
// the polls. A hidden tab makes no requests, because browsers allow few connections per host.

import { call, eventsOf } from "../http.js";

const EVERY_MS = 1000;
const SLOW_MS = 3000;
const GIVE_UP_MS = 5000;

export class Feed {
  // `model` returns the name of the model to ask about, or "" for the node's first.
  constructor({ model, onRoom, onEvent, onState }) {
    this.model = model;
    this.onRoom = onRoom;
    this.onEvent = onEvent;
    this.onState = onState;
    this.streaming = false;
    this.seen = new Set();
    this.timer = null;
    this.failures = 0;
    this.busy = false;
    this.again = false;
    this.stop = null;
  }

  start() {
    document.addEventListener("visibilitychange", () => (document.hidden ? this.sleep() : this.wake()));
    this.first = true;
    this.wake();
  }

  async wake() {
    await this.look(); // Fetch the room first, because events refer to its nodes by id.
    if (!document.hidden) this.listen();
  }

  sleep() {
    clearTimeout(this.timer);
    this.timer = null;
    this.stop?.abort();
  }

  async look() {
    if (this.busy) {
      this.again = true;
      return;
    }
    this.busy = true;
    clearTimeout(this.timer);
    const room = await this.fetched();
    this.failures = room ? 0 : this.failures + 1;
    this.onState(!room ? (this.failures > 1 ? "lost" : "late") : this.streaming ? "live" : "polling");
    if (room) {
      try {
        this.onRoom(room);
        for (const event of room.events ?? []) this.tell(event, this.first);
      } catch (error) {
        console.error(error); // An error in one component must not break the others.
      }
      this.first = false;
    }
    this.busy = false;
    if (document.hidden) return;
    const pause = this.again ? 150 : this.failures > 3 ? SLOW_MS : EVERY_MS;
    this.again = false;
    this.timer = setTimeout(() => this.look(), pause);
  }

  async fetched(model = this.model()) {
    const query = new URLSearchParams(model ? { model } : {});
    if (this.first || !this.streaming) query.set("events", "1");
    try {
      return await (await call(`/mesh/room?${query}`, { signal: AbortSignal.timeout(GIVE_UP_MS) })).json();
    } catch (error) {
      return model && error.code === "model_not_found" ? this.fetched("") : null;
    }
  }

  async listen() {
    this.stop?.abort();
    const { signal } = (this.stop = new AbortController());
    while (!signal.aborted) {
      try {
        const response = await call("/events?last=20", { signal });
        this.streaming = true;
        for await (const event of eventsOf(response)) this.tell(event, false);
      } catch {
        // Polling continues and includes the events until the stream reconnects.
      }
      this.streaming = false;
      await new Promise((resolve) => setTimeout(resolve, SLOW_MS));
    }
  }

  // Delivers each event once, from either source, and refreshes the room soon after an event that changes it.
  tell(event, old) {
    const mark = `${event.t} ${event.ev} ${event.node} ${event.session ?? ""} ${event.text ?? ""}`;
    if (this.seen.has(mark)) return;
    this.seen.add(mark);
    if (this.seen.size > 2000) this.seen = new Set([...this.seen].slice(-1000));
    this.onEvent(event);
    if (!old && !["route", "reading", "answer"].includes(event.ev)) this.look();
  }
}
