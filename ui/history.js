// The history of a service: its events of the last 24 hours on all hosts, loaded when it is opened.

import { clock, icon, lasting, make, place, plural, statusWord } from "./dom.js";
import { ask } from "./feed.js";
import { reasonOf, shownStatus } from "./store.js";

const ROWS = 100;
const HOST_STATES = { alive: "host joined", dead: "host died", left: "host left" };
const KINDS = { home: "home changed" };
const ROSTER_ACTIONS = {
  invited: "invitation made", admitted: "host admitted", expelled: "host expelled", guest_invited: "guest invited", guest_expelled: "guest expelled",
};

export class ServiceHistory {
  revision = null;
  loading = false;

  constructor(name, store) {
    Object.assign(this, { name, store });
    this.list = make("ol", { class: "timeline" });
    this.note = make("p", { class: "faint" });
    this.element = make("details", { class: "history", toggle: () => this.load() },
      make("summary", { text: "Last 24 hours" }), this.note, this.list);
  }

  // Loads the events again after a change of the service.
  draw(revision) {
    if (this.revision === revision) return;
    this.revision = revision;
    this.load();
  }

  async load() {
    if (!this.element.open || this.loading) return;
    this.loading = true;
    const { revision } = this;
    try {
      const { events, homes = [], hosts, unanswered } = await ask(`/api/v2/history?service=${encodeURIComponent(this.name)}`);
      events.push(...homes);
      events.sort((one, other) => Date.parse(one.at) - Date.parse(other.at));
      place(this.list, events.slice(-ROWS).reverse().map(event => row(event, this.store)));
      const silent = unanswered.length ? `; no answer from ${unanswered.join(", ")}` : "";
      this.note.textContent = `${plural(events.length, "event")}, from ${plural(hosts.length, "host")}${silent}`;
    } catch (error) {
      this.note.textContent = `No history: ${error.message}`;
    }
    this.loading = false;
    if (this.revision !== revision) this.load();
  }
}

// What happened in an event that concerns no instance.
export function eventWords({ kind, state, action }) {
  const words = HOST_STATES[state] || ROSTER_ACTIONS[action] || KINDS[kind] || state || kind;
  return state === "dead" ? make("span", { class: "status down" }, icon("down"), words) : words;
}

function row(event, store) {
  const { reached } = event;
  const known = reached?.hosts > 1 ? `known to ${reached.hosts} hosts after ${lasting(reached.delay_us / 1000)}` : "";
  const change = event.kind !== "instance" ? [eventWords(event)]
    : [make("span", { class: "faint", text: shownStatus(event.previous) }), make("span", { class: "arrow", "aria-hidden": "true", text: "→" }), statusWord(shownStatus(event.status))];
  return make("li", {},
    make("time", { datetime: event.at, title: event.at, text: clock(Date.parse(event.at)) }),
    make("span", { class: "of-change" }, ...change),
    make("span", { class: "of-reason", text: reasonOf(event) }),
    make("span", { class: "of-host", text: event.host }),
    make("span", { class: "mono of-id", title: event.id, text: store.label(event.id) }),
    make("span", { class: "of-version", text: event.version || "" }),
    make("span", { class: "of-late", title: known, text: known }));
}
