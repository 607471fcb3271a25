// The calls to one service by version and by instance.

import { Keyed, lasting, make, plural, whole, write } from "./dom.js";
import { exactly } from "./filter.js";
import { rate, writeErrors } from "./figures.js";

// Failing instances come first, so the limit does not hide them.
const INSTANCES_MAX = 200;
const NUMBERS = ["Rate", "Errors", "Median", "99th pct."];

export class Breakdown {
  rows = new Keyed();

  constructor(app) {
    this.app = app;
    const head = kind => text => make("th", { class: kind, scope: "col", role: "columnheader", text });
    this.body = make("tbody", { role: "rowgroup" });
    this.table = make("div", { class: "table" }, make("table", { class: "calls", role: "table" },
      make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, ...["Version", "Instance"].map(head()), ...NUMBERS.map(head("number")))), this.body));
    this.note = make("p", { class: "faint" });
    this.element = make("div", { class: "breakdown" }, make("h4", { text: "Calls by version and instance" }), this.table, this.note);
  }

  // `calls` has the figures of this service alone.
  draw(name, calls) {
    const figures = calls.services.get(name);
    const lines = figures ? linesOf(figures) : [];
    this.table.hidden = !lines.length;
    this.rows.draw(this.body, lines, line => line.key, line => this.row(line), ({ parts }, line) => {
      write(parts.rate, rate(line.per_second, figures.unit));
      writeErrors(parts.errors, { ...line, unseen_errors: figures.unseen_errors });
      write(parts.p50, lasting(line.p50_ms));
      write(parts.p99, lasting(line.p99_ms));
    });
    write(this.note, noteOn(figures, calls));
  }

  row({ version, host, id }) {
    const cell = (kind, label, ...children) => make("td", { class: kind, role: "cell", "data-label": label }, ...children);
    const [rate, errors, p50, p99] = NUMBERS.map(label => cell("number", label));
    const instance = id === undefined ? ["all"]
      : [make("a", { href: this.app.link({ tab: "hosts", q: exactly("host", host) }), text: host }), " ", make("span", { class: "mono", text: id })];
    const row = make("tr", { role: "row", class: id === undefined ? "sum" : "" },
      cell("of-version", null, version || "none"), cell("of-instance", null, ...instance), rate, errors, p50, p99);
    return Object.assign(row, { parts: { rate, errors, p50, p99 } });
  }
}

// Each version, followed by its instances. Sorted by name: rates would reorder the rows at each refresh.
function linesOf({ versions = [], instances = [] }) {
  const listed = [...instances].sort((a, b) => b.failing - a.failing).slice(0, INSTANCES_MAX);
  const keyed = line => ({ ...line, key: [line.version, line.host, line.id].join("\n") });
  return [...versions, ...listed].map(keyed).sort((a, b) => a.key < b.key ? -1 : 1);
}

function noteOn(figures, calls) {
  if (!calls.report) return calls.trouble ? `No figures: ${calls.trouble}` : "Waiting for figures …";
  const instances = figures?.instances || [];
  const notes = [];
  if (instances.length > INSTANCES_MAX) notes.push(`The list omits ${plural(instances.length - INSTANCES_MAX, "more instance")}.`);
  if (figures?.waiting) notes.push(`${plural(figures.waiting, "request")} without a response for over 1 s.`);
  // Requests in flight have no instance yet, and guests report none.
  const known = [...instances, ...figures?.callers.filter(caller => caller.guest) || []];
  const others = (figures?.total || 0) - (figures?.open || 0) - known.reduce((sum, it) => sum + it.total, 0);
  if (others > 0) notes.push(`${whole(others)} of the calls reached no instance, or their data plane does not name it.`);
  if (figures?.unseen_errors?.length) notes.push(`Errors do not include ${figures.unseen_errors.join("; ")}.`);
  return notes.join(" ");
}
