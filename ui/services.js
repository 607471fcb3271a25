// The section Services: all services with their instances, traffic and callers.

import { STATUSES, attribute, bar, counts, icon, lasting, make, moment, place, plural, setMoment, when, whole, write } from "./dom.js";
import { Breakdown } from "./breakdown.js";
import { nodeKey } from "./calls.js";
import { sparkline } from "./charts.js";
import { Explanation, copyable } from "./explanation.js";
import { CallTable, Coverage, latencyLimits, rate, writeErrors } from "./figures.js";
import { parse, selectsStatus, withStatus } from "./filter.js";
import { FoldList } from "./foldlist.js";
import { ServiceHistory } from "./history.js";
import { InstanceTable } from "./instances.js";

// A filter that finds at most this many instances opens their services.
const OPENED_UP_TO = 12;
// Several hosts are named if that takes at most this many characters.
const HOSTS_CHARS = 14;
// Name in the URL and class, heading, whether the first click sorts in descending order, and the value to sort by.
const COLUMNS = [
  ["name", "Service", false, ({ name }) => name],
  ["health", "Instances", false, ({ facts }) => facts.present ? [facts.alive / facts.present, facts.present] : null],
  ["rate", "Rate", true, ({ figures }) => figures?.per_second],
  ["errors", "Errors", true, ({ figures }) => figures?.error_share],
  ["p50", "Median", true, ({ figures }) => figures?.p50_ms],
  ["p99", "99th pct.", true, ({ figures }) => figures?.p99_ms],
  ["curve", "Last 10 min", true, ({ figures }) => figures?.curve.reduce((sum, value) => sum + value, 0)],
  ["versions", "Version", false, ({ facts }) => [...facts.versions.keys()].sort(TEXTS.compare)[0] || null],
  ["ports", "Port", false, ({ facts }) => facts.ports[0]],
  ["mode", "Mode", false, ({ mode }) => mode || null],
  ["hosts-of", "Hosts", true, ({ facts }) => facts.hosts.size],
  ["changed", "Changed", true, ({ facts }) => Date.parse(facts.newest) || null],
];
// The class of a service's number of alive instances, by its condition.
const COLOURS = { up: "alive", degraded: "suspect" };
const TEXTS = new Intl.Collator("en", { numeric: true });
// Figures of a service with a service port that the traffic document leaves out.
const NO_CALLS = { total: 0, per_second: 0, open: 0, curve: [], lines: [] };

export class ServicesView {
  constructor(root, app) {
    this.app = app;
    this.chips = make("div", { class: "chips", role: "group", "aria-label": "Status" });
    this.coverage = new Coverage(app);
    this.note = make("div", { class: "note" });
    this.explanation = new Explanation(app.store);
    this.summary = make("p", { class: "faint" });
    // Services that the user closed after the filter opened them.
    this.shut = new Set();
    this.words = "";
    root.append(make("div", { class: "view-head" }, make("h2", { text: "Services" }), this.chips, this.summary, this.coverage.windows));
    this.folds = new FoldList("service", {
      columns: COLUMNS,
      head: (fold, item) => this.head(fold, item),
      inside: (fold, item) => this.inside(fold, item),
      live: (fold, item) => this.live(fold, item),
      sort: column => this.sortBy(column),
      toggle: (item, open) => {
        if (open) this.shut.delete(item.key);
        else this.shut.add(item.key);
        app.open(item.key, open);
      },
    });
    root.append(this.coverage.element, this.folds.element, this.note, this.explanation.element);
  }

  draw() {
    const { store, state, selection } = this.app;
    if (this.words !== state.q) {
      this.words = state.q;
      this.shut.clear();
    }
    const terms = parse(state.q);
    const found = selection.services();
    const few = terms.length > 0 && found.instances <= OPENED_UP_TO;
    const items = found.rows.map(({ service, list }) => {
      const own = list.some(it => store.owns(it));
      const key = `${service.revision}|${list.length}|${found.withGone}|${store.modeOf(service)}|${store.homes.get(service.name)?.host}`;
      const inside = `${key}|${state.q}|${state.at}|${store.revision.routes}|${store.revision.hosts}|${this.app.causes.revision}|${own ? `${store.revision.local}|${this.app.busy.size}` : ""}`;
      return { key: service.name, label: service.name, service, list, head: key, inside };
    });
    this.coverage.draw();
    const isOpen = item => state.open.has(item.key) || few && !this.shut.has(item.key);
    this.app.wantCallsTo(items.filter(item => isOpen(item) && this.figuresOf(item.service)?.total).map(item => item.key));
    this.folds.draw(this.sorted(items), isOpen);
    this.drawChips(found, terms);
    this.drawNote(found.rows.length);
    // A single word without a match may be a service that the user expects.
    const subject = /^(?:name[:=]|id[:=]|port[:=])?([^\s:=-][^\s:=]*)$/i.exec(state.q.trim())?.[1];
    if (subject && !found.rows.length && store.overview) this.explanation.draw(subject, "");
    else this.explanation.clear();
    const words = `${plural(found.rows.length, "service")}, ${plural(found.instances, "instance")}`;
    write(this.summary, found.rows.length ? words : "");
    this.app.tell(terms.length ? `${words} found` : "");
  }

  // A heading sorts in its usual direction, then in the other one, and then restores the default order.
  sortBy(column) {
    const [, , isDescending] = COLUMNS.find(([name]) => name === column);
    const steps = isDescending ? [`-${column}`, column, ""] : [column, `-${column}`, ""];
    this.app.go({ sort: steps[steps.indexOf(this.app.state.sort) + 1] ?? steps[0] });
  }

  sorted(items) {
    const { state, calls, store } = this.app;
    const isDescending = state.sort.startsWith("-");
    const [column, , , valueOf] = COLUMNS.find(([name]) => name === state.sort.slice(Number(isDescending))) || [];
    const value = ({ service }) => valueOf({ name: service.name, facts: service.summary(), mode: store.modeOf(service), figures: this.figuresOf(service) });
    // By default, services with failing calls follow those that are down.
    const urgency = ({ service }) => this.app.isDown(service.name) ? 0 : calls.isFailing(service.name) ? 1 : 2;
    const wanted = column ? sortedBy(items, value, isDescending) : byProject(sortedBy(items, urgency, isDescending));
    // Rows keep their places while the user points at the list or has the focus in it, until the user asks for others.
    this.seconds = calls.report?.window_seconds ?? this.seconds;
    const request = JSON.stringify([state.sort, state.q, state.gone, this.seconds]);
    const followsFigures = column || items.some(item => calls.isFailing(item.key));
    const isHeld = followsFigures && this.request === request && this.folds.root.matches(":hover, :focus-within");
    const shown = isHeld ? sortedBy(wanted, item => this.places.get(item.key), false) : wanted;
    this.request = request;
    this.places = new Map(shown.map((item, index) => [item.key, index]));
    this.folds.markSorted(column, isDescending, shown.some((item, index) => item !== wanted[index]));
    return shown;
  }

  // Null if unknown.
  figuresOf(service) {
    const { calls } = this.app;
    return calls.services.get(service.name) || (calls.isCounting() && service.summary().ports.length ? NO_CALLS : null);
  }

  // One button for each status, with the number of services that it shows.
  drawChips(found, terms) {
    if (!this.buttons) {
      const one = status => make("button", {
        type: "button", class: `chip ${status.toLowerCase()}`,
        click: () => {
          const on = status && this.buttons.get(status).getAttribute("aria-pressed") !== "true";
          this.app.go({ q: withStatus(this.app.state.q, on ? status : "") });
        },
      }, status ? icon(status.toLowerCase()) : null, make("span", { text: status || "All" }), make("b"));
      this.buttons = new Map(["", ...STATUSES].map(status => [status, one(status)]));
      place(this.chips, [...this.buttons.values()]);
    }
    const wanted = terms.filter(selectsStatus);
    const selected = wanted.length === 1 ? STATUSES.filter(status => status.toLowerCase().startsWith(wanted[0].word)) : [];
    for (const [status, button] of this.buttons) {
      const on = status ? selected.length === 1 && selected[0] === status : !wanted.length;
      const number = status ? found.by[status] || 0 : found.all;
      attribute(button, "aria-pressed", String(on));
      attribute(button, "title", `${plural(number, "service")}${status ? ` with ${status.toLowerCase()} instances` : ""}`);
      write(button.lastChild, whole(number));
      button.hidden = (status === "Gone" || status === "Down") && !number && !on;
    }
  }

  drawNote(found) {
    const { store, state, feed } = this.app;
    const key = `${found}|${store.services.size}|${state.q}|${feed.phase}`;
    if (this.noted === key) return;
    this.noted = key;
    if (found) return place(this.note, []);
    if (!store.overview) return place(this.note, [make("p", { class: "empty", text: "Waiting for the agent …" })]);
    if (state.q.trim() || store.instances.size) {
      const clear = make("button", { type: "button", text: "Clear the filter", click: () => this.app.go({ q: "" }) });
      const words = state.q.trim() ? `No service matches “${state.q.trim()}”.` : "All instances are gone.";
      return place(this.note, [make("p", { class: "empty" }, words, " ", state.q.trim() ? clear : null)]);
    }
    return place(this.note, [firstSteps(store.ownHost())]);
  }

  head(fold, { service, list }) {
    const { store } = this.app;
    const facts = service.summary();
    if (!fold.parts) {
      fold.parts = Object.fromEntries(COLUMNS.slice(1).map(([name]) => [name, make("span", { class: name })]));
      fold.spark = sparkline();
      fold.parts.curve.append(fold.spark.element);
      fold.cells.append(...Object.values(fold.parts));
      fold.parts.failing = make("span", { class: "status unhealthy calls-fail", hidden: true }, icon("unhealthy"), "calls fail");
      fold.parts.alive = make("b");
      fold.parts.cause = make("p", { class: "cause", role: "cell" });
      fold.cells.after(fold.parts.cause);
      fold.parts.time = moment("");
      fold.parts.changed.append(fold.parts.time, " ago");
    }
    const { parts } = fold;
    write(parts.alive, `${facts.alive}/${facts.present}`);
    const home = store.homes.get(service.name)?.host;
    const part = list.length < facts.present ? make("span", { class: "part", text: `${list.length} shown` }) : null;
    parts.health.replaceChildren(
      bar(facts.by), parts.alive, " alive", ...counts({ ...facts.by, Alive: 0 }, this.app.selection.services().withGone), parts.failing, part || "",
      home ? make("span", { class: "tag home", title: `Its data is on ${home}`, text: `home: ${home}` }) : "");
    const versions = [...facts.versions.keys()];
    write(parts.versions, versions.length > 1 ? plural(versions.length, "version") : versions[0] || "–");
    attribute(parts.versions, "title", [...facts.versions].slice(0, 20).map(([it, number]) => `${it || "no version"}: ${number}`).join("\n"));
    write(parts.ports, facts.ports.length ? `:${facts.ports.slice(0, 4).join(" :")}${facts.ports.length > 4 ? " …" : ""}` : "no port");
    write(parts.mode, store.modeOf(service) || "–");
    const hosts = [...facts.hosts].sort(TEXTS.compare);
    write(parts["hosts-of"], hosts.length > 1 && hosts.join(", ").length > HOSTS_CHARS ? plural(hosts.length, "host") : hosts.join(", ") || "–");
    attribute(parts["hosts-of"], "title", hosts.slice(0, 20).join("\n"));
    setMoment(parts.time, facts.newest);
  }

  live(fold, { service }) {
    const { calls, causes } = this.app;
    const { parts } = fold;
    const figures = this.figuresOf(service);
    const own = this.app.callsTo.get(service.name);
    const stamp = `${calls.revision}|${own?.revision}|${service.revision}|${causes.revision}|${fold.open && this.app.mapLink("")}`;
    if (fold.beat === stamp) return;
    fold.beat = stamp;
    const limits = figures ? latencyLimits(figures) : "";
    write(parts.rate, !figures ? "–" : !figures.total && figures.open ? `${whole(figures.open)} open` : rate(figures.per_second, figures.unit));
    writeErrors(parts.errors, figures || {});
    const isDown = this.app.isDown(service.name);
    const condition = isDown ? "down" : service.condition ?? "";
    const isFailing = isDown || calls.isFailing(service.name);
    parts.failing.hidden = !calls.isFailing(service.name) || isDown;
    fold.element.classList.toggle("failing", isFailing);
    attribute(parts.alive, "class", isFailing ? "unhealthy" : COLOURS[condition] ?? "");
    const state = isDown || condition === "degraded" ? `The service is ${condition}` : "";
    const cause = state || fold.open && service.summary().present ? causes.of(service) : "";
    write(parts.cause, [state || cause && "Not all instances get calls", cause].filter(Boolean).join(": "));
    attribute(parts.cause, "class", `cause ${isDown ? "unhealthy" : "why"}`);
    for (const [cell, ms] of [[parts.p50, figures?.p50_ms], [parts.p99, figures?.p99_ms]]) {
      write(cell, `${limits && Number.isFinite(ms) ? "~" : ""}${lasting(ms)}`);
      attribute(cell, "title", limits);
      cell.classList.toggle("blank", !Number.isFinite(ms));
    }
    const curve = figures?.curve || [];
    fold.spark.draw(curve, curve.length);
    attribute(parts.curve, "title", curve.length ? `At most ${rate(Math.max(...curve), figures.unit)} in the last 10 min` : "");
    fold.element.classList.toggle("called", figures?.total > 0);
    if (!fold.open) return;
    fold.inner.breakdown.element.hidden = !own;
    if (own) fold.inner.breakdown.draw(service.name, own);
    const { note, link, table } = fold.inner.callers;
    const lines = figures?.lines || [];
    const none = figures ? calls.noCalls() : calls.isCounting() ? "Calls are counted at service ports, and this service has none." : "No traffic figures.";
    write(note, lines.length ? limits : isDown ? "No calls are counted. Clients may be waiting for it." : none);
    link.hidden = !calls.lines.some(line => line.to.name === service.name || line.from.key === nodeKey("service", service.name));
    attribute(link, "href", this.app.mapLink(nodeKey("service", service.name)));
    table.draw(lines);
  }

  inside(fold, { service, list }) {
    fold.inner.notes ||= make("div", { class: "notes" });
    drawNotes(fold.inner.notes, this.app.store.homes.get(service.name), this.app.store.httpOption(service.name));
    fold.inner.callers ||= callers(this.app);
    fold.inner.breakdown ||= new Breakdown(this.app);
    fold.inner.table ||= new InstanceTable(this.app);
    fold.inner.history ||= new ServiceHistory(service.name, this.app.store);
    const explanation = fold.inner.explanation ||= new Explanation(this.app.store);
    const explain = () => fold.inner.steps.open ? explanation.draw(service.name, fold.inner.revision) : explanation.clear();
    fold.inner.steps ||= make("details", { class: "reasons", toggle: explain },
      make("summary", { text: "Why it is routed or not" }), explanation.element);
    fold.inner.revision = `${service.revision}|${this.app.store.revision.routes}`;
    // The figures come last: the number of their rows changes without a user action.
    place(fold.body, [fold.inner.table.element, fold.inner.notes, fold.inner.steps, fold.inner.history.element, fold.inner.breakdown.element, fold.inner.callers.element]);
    explain();
    fold.inner.table.draw(list);
    fold.inner.history.draw(service.revision);
  }
}

// The home of a service with data, and the option that gives a service in mode tcp errors and latency.
function drawNotes(root, home, option) {
  const stamp = JSON.stringify([home, option]);
  // Unchanged nodes stay: the user may be about to copy the option.
  if (root.stamp === stamp) return;
  root.stamp = stamp;
  place(root, [
    home && make("p", { text: `Its home is ${home.host}, since ${when(home.since)}. That host has its data, and gets all callers.` }),
    option && make("p", {}, "Its HTTP errors and latency are not measured. If it speaks HTTP, add to your deploy on its hosts: ", ...copyable(option)),
  ].filter(Boolean));
}

// Groups the services of each Compose project under a heading, at the place of the first one.
function byProject(items) {
  const groups = new Map();
  for (const item of items) {
    const { project } = item.service.summary();
    if (!groups.has(project)) groups.set(project, []);
    groups.get(project).push(item);
  }
  if (groups.size === 1 && groups.has("")) return items;
  return [...groups].flatMap(([project, list]) => list.map(item => ({ ...item, group: project ? `Project ${project}` : "Other services" })));
}

// Unknown values come last in both directions.
function sortedBy(items, valueOf, isDescending) {
  const rows = items.map(item => ({ item, value: valueOf(item) ?? null }));
  const known = rows.filter(row => row.value !== null).sort((a, b) => (isDescending ? -1 : 1) * compareValues(a.value, b.value));
  return [...known, ...rows.filter(row => row.value === null)].map(row => row.item);
}

// Compares numbers, texts, or pairs of numbers.
function compareValues(a, b) {
  if (Array.isArray(a)) return a[0] - b[0] || a[1] - b[1];
  return typeof a === "string" ? TEXTS.compare(a, b) : a - b;
}

function callers(app) {
  const parts = { note: make("p", { class: "faint" }), link: make("a", { text: "Show on the map" }), table: new CallTable(app, false) };
  return { ...parts, element: make("div", { class: "callers" }, make("h4", { text: "Callers" }), " ", parts.link, parts.table.element, parts.note) };
}

// Instructions for a cluster without services.
function firstSteps(host) {
  const code = text => make("pre", { tabindex: "0" }, make("code", { text }));
  return make("div", { class: "empty steps" },
    make("h3", { text: "No services yet" }),
    make("p", { text: `The agent on ${host} is running, but has not found any services. Start a container with labels, and it appears here within a second:` }),
    code("docker run -d -l ServiceName=web -l ServicePort_80=9500 nginx"),
    make("p", { text: "For services outside containers, set SIDECAR_DISCOVERY=static and list them in the file STATIC_CONFIG_FILE:" }),
    code('[{"Service": {"Name": "db", "Ports": [{"Port": 5432, "ServicePort": 10432}]},\n  "Check": {"Type": "Tcp", "Args": "127.0.0.1:5432"}}]'),
    make("p", {}, "The ", make("a", { href: "#overview", text: "overview" }),
      " shows the state of this host's sources."));
}

