// Parts that the sections Overview, Services and Map share to show the traffic of the cluster.

import { Keyed, attribute, figure, icon, lasting, make, plural, whole, write } from "./dom.js";
import { OBSERVED_MIN, WINDOWS } from "./calls.js";

// Share of errors from which a figure is marked.
const SHARE_WARNING = 0.001;
// Percentiles of a smaller share of the requests are marked. Requests in flight have no time yet.
const TIMED_MIN = 0.95;
const NAMES_IN_SUMMARY = 3;
// More rows are added on demand.
const ROWS = 200;

export const KINDS = { host: "host", guest: "guest", unknown: "unknown clients" };

export function rate(perSecond, unit) {
  const number = perSecond > 0 && perSecond < 0.01 ? "<0.01" : figure(perSecond);
  return `${number}${unit === "connections" ? " conn/s" : "/s"}`;
}

export function percent(share) {
  if (!Number.isFinite(share)) return "–";
  if (share > 0 && share < 0.001) return "<0.1%";
  return `${(100 * share).toFixed(share > 0 && share < 0.0995 ? 1 : 0)}%`;
}

// The class for the errors of a service, a version, an instance or a line.
export function errorLevel({ failing, error_share }) {
  return failing ? "unhealthy" : error_share >= SHARE_WARNING ? "suspect" : "";
}

// The share of errors, as a lower bound if a data plane cannot see all of them.
export function errorText({ error_share: share, unseen_errors }) {
  const text = percent(share);
  if (!unseen_errors?.length || !Number.isFinite(share) || text === "100%") return text;
  return share === 0 ? "none seen" : share < SHARE_WARNING ? "a few" : `≥${text}`;
}

export function writeErrors(cell, figures) {
  const level = errorLevel(figures), text = errorText(figures);
  attribute(cell, "title", figures.unseen_errors?.length ? `Errors do not include ${figures.unseen_errors.join("; ")}.` : "");
  if (cell.shown === level + text) return;
  cell.shown = level + text;
  cell.replaceChildren(level ? make("span", { class: `status ${level}` }, icon(level), text) : text);
}

// The limits of a service's percentiles, or "".
export function latencyLimits({ unit, total, p50_ms, timed_share }) {
  if (!total) return "";
  if (unit === "connections") return "Latency is unknown: connections are counted, not requests.";
  if (p50_ms === null) return "Latency is unknown: no data plane reports the times of these requests.";
  return timed_share < TIMED_MIN ? `Latency describes ${percent(timed_share)} of the requests; the times of the others are unknown.` : "";
}

// The choice of the window, and the hosts that the figures cover.
export class Coverage {
  notes = new Keyed();

  constructor(app) {
    this.app = app;
    this.buttons = WINDOWS.map(([window, text]) => make("button", { type: "button", class: "chip", value: window, text, click: () => app.go({ window }) }));
    this.windows = make("div", { class: "chips windows", role: "group", "aria-label": "Window of the traffic figures" }, ...this.buttons);
    this.plain = make("p");
    this.summary = make("span");
    this.list = make("ul");
    this.sign = make("span", {}, icon("suspect", "suspect"));
    this.details = make("details", {}, make("summary", {}, this.sign, this.summary), this.list);
    this.element = make("div", { class: "coverage" }, this.plain, this.details);
  }

  draw() {
    const { calls, state, store } = this.app;
    for (const button of this.buttons) attribute(button, "aria-pressed", String(button.value === state.window));
    const stamp = `${calls.revision}|${store.revision.routes}`;
    if (this.stamp === stamp) return;
    this.stamp = stamp;
    const hosts = calls.report?.hosts || [];
    const gaps = calls.report ? gapsOf(calls.report, store) : [];
    const words = calls.report ? `Traffic of ${calls.period()} from ${hosts.filter(host => !host.missing).length} of ${plural(hosts.length, "host")}`
      : calls.trouble ? `No traffic figures: ${calls.trouble}` : "Waiting for traffic figures …";
    this.plain.hidden = gaps.length > 0;
    // The other gaps are limits of a mode or a data plane, and no faults.
    this.sign.hidden = !hosts.some(host => host.missing || host.trouble);
    this.details.hidden = !gaps.length;
    this.plain.classList.toggle("why", Boolean(calls.trouble));
    write(this.plain, words);
    write(this.summary, [words, ...gaps.map(gap => gap.summary)].join(" · "));
    this.notes.draw(this.list, gaps.flatMap(gap => gap.notes), note => note, note => make("li", { text: note }), () => {});
  }
}

// For each kind of gap in the figures: a short summary, and sentences with all hosts and reasons.
function gapsOf({ hosts, services, window_seconds }, store) {
  const gaps = [];
  const add = (title, list, reason, isReasonShort) => {
    if (!list.length) return;
    const groups = new Map();
    for (const host of list) groups.set(reason(host), [...groups.get(reason(host)) || [], host.name]);
    const names = list.length > NAMES_IN_SUMMARY ? `${list[0].name} and ${whole(list.length - 1)} more` : list.map(host => host.name).join(", ");
    gaps.push({
      summary: `${title.toLowerCase()}: ${names}${isReasonShort && groups.size === 1 ? ` (${reason(list[0])})` : ""}`,
      notes: [...groups].map(([why, members]) => `${title}: ${members.join(", ")} (${why})`),
    });
  };
  const present = hosts.filter(host => !host.missing);
  add("Missing", hosts.filter(host => host.missing), host => host.missing, true);
  add("Trouble", present.filter(host => host.trouble), host => host.trouble);
  add("Not counted", present.filter(host => host.uncounted), () => "SIDECAR_PROXY is none, and no companion reports the calls");
  add("Counted only part of the window", present.filter(host => host.seconds < OBSERVED_MIN * window_seconds), host => `observed for ${lasting(1000 * host.seconds)}`);
  add("Latency unknown", present.filter(host => host.lacks_latency), () => "a data plane there does not report the times of requests");
  add("Callers unknown", present.filter(host => host.lacks_callers), () => "a data plane there does not report its clients");
  add("Some errors unseen", services.filter(service => service.unseen_errors?.length), service => service.unseen_errors.join("; "));
  const unread = services.filter(service => service.unit === "connections" && store.httpOption(service.name));
  if (unread.length) {
    gaps.push({
      summary: "HTTP errors are not measured without --http",
      notes: unread.map(({ name }) => `If ${name} speaks HTTP, add to your deploy on its hosts: ${store.httpOption(name)}`),
    });
  }
  return gaps;
}

// A table of lines: callers with their figures, and optionally the services that they call.
export class CallTable {
  rows = new Keyed();
  limit = ROWS;

  constructor(app, hasServices) {
    this.app = app;
    this.hasServices = hasServices;
    const head = kind => text => make("th", { class: kind, scope: "col", role: "columnheader", text });
    const heads = [...(hasServices ? ["Caller", "Service"] : ["Caller"]).map(head()), ...["Rate", "Errors", "Open connections"].map(head("number"))];
    this.body = make("tbody", { role: "rowgroup" });
    this.more = make("button", { type: "button", class: "more", click: () => {
      this.limit += 5 * ROWS;
      this.draw(this.lines);
    } });
    this.element = make("div", { class: "table" }, make("table", { class: "calls", role: "table" },
      make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, ...heads)), this.body), this.more);
  }

  draw(lines) {
    this.lines = lines;
    this.element.hidden = !lines.length;
    const links = this.app.mapLink("");
    this.rows.draw(this.body, lines.slice(0, this.limit), line => line.key, line => this.row(line), (row, line) => {
      if (row.links !== links) for (const anchor of row.querySelectorAll("a")) anchor.href = this.app.mapLink(anchor.dataset.node);
      row.links = links;
      write(row.parts.rate, line.isFormer ? "earlier" : line.isIdle ? "idle" : rate(line.rate, line.unit));
      writeErrors(row.parts.errors, line.isFormer ? {} : line);
      write(row.parts.open, whole(line.open));
    });
    this.more.hidden = lines.length <= this.limit;
    write(this.more, `${whole(lines.length - this.limit)} more`);
  }

  row({ from, to }) {
    const end = (kind, node) => make("td", { class: kind, role: "cell" }, make("a", { "data-node": node.key, text: node.name }),
      ...node.kind === "service" ? [] : [" ", make("span", { class: "tag", text: KINDS[node.kind] || node.kind })]);
    const number = label => make("td", { class: "number", role: "cell", "data-label": label });
    const parts = { rate: number("Rate"), errors: number("Errors"), open: number("Open") };
    const row = make("tr", { role: "row" }, end("of-caller", from), this.hasServices ? end("of-callee", to) : null, ...Object.values(parts));
    return Object.assign(row, { parts });
  }
}
