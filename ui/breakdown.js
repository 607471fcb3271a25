// The calls to one service: all of them, and by version and instance.

import { Keyed, lasting, make, plural, write } from "./dom.js";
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
      if (line.id) write(parts.id, this.app.store.label(line.id));
      write(parts.rate, rate(line.per_second, figures.unit));
      writeErrors(parts.errors, { ...line, unseen_errors: figures.unseen_errors });
      write(parts.p50, lasting(line.p50_ms));
      write(parts.p99, lasting(line.p99_ms));
    });
    write(this.note, noteOn(figures, calls));
  }

  row({ version, host, id, text, isSum }) {
    const cell = (kind, label, ...children) => make("td", { class: kind, role: "cell", "data-label": label }, ...children);
    const [rate, errors, p50, p99] = NUMBERS.map(label => cell("number", label));
    const parts = { rate, errors, p50, p99, id: make("span", { class: "mono", title: id }) };
    const instance = text ? [text] : [make("a", { href: this.app.link({ tab: "hosts", q: exactly("host", host) }), text: host }), " ", parts.id];
    const row = make("tr", { role: "row", class: isSum ? "sum" : "" },
      cell("of-version", null, version === "" ? "none" : version ?? ""), cell("of-instance", null, ...instance), rate, errors, p50, p99);
    return Object.assign(row, { parts });
  }
}

// All calls, each version followed by its instances, and the remaining calls. Sorted by name: rates would reorder the
// rows at each refresh.
function linesOf(figures) {
  const { versions = [], instances = [] } = figures;
  const listed = [...instances].sort((a, b) => b.failing - a.failing).slice(0, INSTANCES_MAX);
  const sums = versions.length > 1 ? versions.map(version => ({ ...version, text: "its instances", isSum: true })) : [];
  const keyed = line => ({ ...line, key: [line.version, line.host, line.id].join("\n") });
  const lines = [...sums, ...listed].map(keyed).sort((a, b) => a.key < b.key ? -1 : 1);
  return [{ ...figures, key: "all", text: "all", isSum: true }, ...lines, ...remainder(figures)];
}

// The line of the calls that no instance's line has, if there are any.
function remainder(figures) {
  const rest = key => Math.max(0, (figures.instances || []).reduce((left, it) => left - it[key], figures[key]));
  const errors = rest("errors"), total = Math.max(errors, rest("total"));
  // Requests in flight have no instance yet.
  if (!errors && total <= figures.open) return [];
  return [{
    key: "rest", text: "none, or unknown", per_second: figures.per_second * total / Math.max(total, figures.total),
    error_share: figures.error_share === null ? null : errors / total, failing: figures.failing && errors > 0,
  }];
}

function noteOn(figures, calls) {
  if (!calls.report) return calls.trouble ? `No figures: ${calls.trouble}` : "Waiting for figures …";
  const instances = figures?.instances || [];
  const notes = [];
  if (instances.length > INSTANCES_MAX) notes.push(`The list omits ${plural(instances.length - INSTANCES_MAX, "more instance")}.`);
  if (figures?.waiting) notes.push(`${plural(figures.waiting, "request")} without a response for over 1 s.`);
  if (figures && remainder(figures).length) notes.push("The last row has the calls that reached no instance, and those of guests and data planes that do not name it.");
  if (figures?.unseen_errors?.length) notes.push(`Errors do not include ${figures.unseen_errors.join("; ")}.`);
  return notes.join(" ");
}
