// The section Changes: the latest changes of instances and hosts, with their reasons and the time each took to arrive.

import { Keyed, STATUSES, clock, lasting, make, place, plural, statusWord, write, agentNow, attribute } from "./dom.js";
import { changesPlot } from "./charts.js";
import { exactly } from "./filter.js";
import { eventWords } from "./history.js";
import { DOWN, REASONS, reasonOf } from "./store.js";

const ROWS = 200;
const RANGES = [["10m", "10 min", 600_000], ["1h", "1 h", 3_600_000], ["6h", "6 h", 21_600_000], ["24h", "24 h", 86_400_000]];
// Interval at which the plot moves.
const STEP_MS = 5000;

const COLUMNS = [["", "Time"], ["of-change", "Status"], ["of-service", "Service"], ["of-host", "Host"], ["of-id", "Instance"],
  ["of-version", "Version"], ["of-reason", "Reason"], ["of-late", "Delay"]];

// The column headings of a list of changes.
export function changeHeads() {
  return make("div", { class: "timeline-heads", "aria-hidden": "true" }, ...COLUMNS.map(([name, text]) => make("span", { class: name, text })));
}

// Draws the latest `limit` of these changes into a list, and has the history loaded that explains them.
export function drawChanges(rows, list, changes, limit, app) {
  const { store, feed } = app;
  const shown = changes.slice(-limit);
  feed.wantHistory(shown.length < limit ? 0 : shown[0].time);
  rows.draw(list, shown.reverse(), it => it.id, it => it.event ? eventRow(it, app) : changeRow(it, app), (row, it) => {
    if (it.event) return;
    write(row.querySelector(".of-id"), it.instance.container || it.instance.id);
    write(row.querySelector(".of-reason"), store.recordedReason(it) || usualReason(it));
  });
}

// The reason that follows from the statuses alone.
function usualReason({ previous, status }) {
  if (status !== "Alive") return previous === status ? "" : REASONS[status] ?? "";
  return { Unhealthy: "its health check passes", Draining: "the drain ended", [DOWN]: "its host is back" }[previous] ?? "";
}

function eventRow({ time, event }, app) {
  const href = app.link({ tab: "hosts", q: exactly("host", event.host) });
  const reason = event.state === "dead" ? "it stopped responding" : reasonOf(event);
  return make("li", {},
    make("time", { datetime: event.at, title: event.at, text: clock(time) }),
    make("span", { class: "of-change" }, eventWords(event)),
    make("span", { class: "of-service", text: event.service }),
    make("a", { class: "of-host", href, text: event.host }),
    make("span", { class: "of-id" }), make("span", { class: "of-version" }),
    make("span", { class: "of-reason", text: reason }));
}

function changeRow(change, app) {
  const { instance } = change;
  const late = change.latency_ms;
  const arrived = change.derived || late === null || late === undefined
    ? make("span", { class: "faint", title: "Inferred by this agent, not announced by the instance's host", text: "inferred" })
    : make("span", { class: late > 5000 ? "why" : "", title: "Time from the change on its host to its arrival at this agent", text: `took ${lasting(late)}` });
  const before = change.previous && change.previous !== instance.status
    ? [make("span", { class: "faint", text: change.previous }), make("span", { class: "arrow", "aria-hidden": "true", text: "→" }), make("span", { class: "unseen", text: " became " })]
    : change.previous ? [] : [make("span", { class: "faint", text: "new" }), " "];
  const href = app.link({ tab: "services", q: `id:${instance.id}`, gone: instance.status === "Gone", at: instance.key });
  return make("li", {},
    make("time", { datetime: change.at, title: change.at, text: clock(change.time) }),
    make("span", { class: "of-change" }, ...before, statusWord(instance.status)),
    make("a", { class: "of-service", href, title: instance.name, text: instance.name }),
    make("span", { class: "of-host", text: instance.hostname }),
    make("span", { class: "mono of-id", title: instance.id }),
    make("span", { class: "of-version", title: instance.image, text: instance.version }),
    make("span", { class: "of-reason" }),
    make("span", { class: "of-late" }, arrived));
}

export class ChangesView {
  rows = new Keyed();
  limit = ROWS;
  drawn = "";

  constructor(root, app) {
    this.app = app;
    this.plot = changesPlot("Changes over time");
    this.summary = make("p", { class: "faint" });
    this.ranges = make("div", { class: "chips", role: "group", "aria-label": "Time shown" }, ...RANGES.map(([name, text]) =>
      make("button", { type: "button", class: "chip", "data-range": name, text, click: () => app.go({ range: name === "10m" ? "" : name }) })));
    this.list = make("ol", { class: "timeline card" });
    this.heads = changeHeads();
    this.note = make("p", { class: "empty" });
    this.more = make("button", { type: "button", class: "more", click: () => {
      this.limit += 5 * ROWS;
      this.drawn = "";
      this.draw();
    } });
    const legend = make("p", { class: "legend" }, "New status: ", ...STATUSES.map(statusWord));
    root.append(make("div", { class: "view-head" }, make("h2", { text: "Changes" }), this.ranges),
      make("div", { class: "card padded" }, this.plot.element, legend), this.summary, this.heads, this.list, this.note, this.more);
  }

  draw() {
    const { store, state, selection } = this.app;
    const isFiltered = Boolean(state.q.trim());
    const [name, words, range] = RANGES.find(([it]) => it === state.range) || RANGES[0];
    const stamp = `${store.revision.changes}|${state.q}|${this.limit}|${name}`;
    const slot = Math.floor(agentNow() / STEP_MS);
    if (this.drawn === stamp && this.slot === slot) return;
    const found = selection.changes();
    const shown = this.plot.draw(found, agentNow(), range);
    this.slot = slot;
    const late = found.slice(-1000).map(it => it.latency_ms).filter(it => Number.isFinite(it)).sort((a, b) => a - b);
    const part = share => lasting(late[Math.min(late.length - 1, Math.floor(share * late.length))]);
    const arrival = late.length ? `; delay from host to this agent: median ${part(0.5)}, 99th percentile ${part(0.99)}` : "";
    write(this.summary, `${plural(shown, "change")} in the last ${words}, ${plural(found.length, "change")} in total${arrival}${store.changesComplete ? "" : "; older changes are no longer available"}`);
    if (this.drawn === stamp) return;
    this.drawn = stamp;
    for (const button of this.ranges.children) attribute(button, "aria-pressed", String(button.dataset.range === name));
    drawChanges(this.rows, this.list, found, this.limit, this.app);
    this.list.hidden = !found.length;
    this.heads.hidden = !found.length;
    this.more.hidden = found.length <= this.limit;
    write(this.more, `${found.length - this.limit} older`);
    place(this.note, found.length ? [] : [document.createTextNode(isFiltered ? "No change matches." : "No changes since this agent started.")]);
    this.note.hidden = found.length > 0;
    this.app.tell(isFiltered ? `${plural(found.length, "change")} found` : "");
  }
}

