// A table of instances, and the details of the open one.

import { Keyed, icon, lasting, link, make, moment, place, plural, setMoment, statusWord, when, whole, write } from "./dom.js";
import { Explanation } from "./explanation.js";
import { ask } from "./feed.js";
import { REASONS } from "./store.js";

// More rows are added on demand.
const ROWS = 200;
// The result of each failed check costs a query to its host. Further rows have it in their details.
const FAILURES_MAX = 20;
const COLUMNS = ["Status", "Host", "Instance", "Version", "Ports", "Age", "Changed", "Check", "Action"];

export class InstanceTable {
  rows = new Keyed();
  limit = ROWS;

  constructor(app) {
    this.app = app;
    this.body = make("tbody", { role: "rowgroup" });
    const heads = COLUMNS.map(text => make("th", { scope: "col", role: "columnheader", text }));
    const table = make("table", { class: "instances", role: "table" },
      make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, ...heads)), this.body);
    this.more = make("button", { type: "button", class: "more", click: () => {
      this.limit += 5 * ROWS;
      this.draw(this.list);
    } });
    this.element = make("div", { class: "table" }, table, this.more);
  }

  draw(list) {
    this.list = list;
    const shown = list.slice(0, this.limit);
    const { at } = this.app.state;
    const items = [];
    this.failing = new Set(shown.filter(it => it.status === "Unhealthy").slice(0, FAILURES_MAX));
    for (const it of shown) {
      items.push({ key: it.key, it });
      if (it.key === at) items.push({ key: `detail ${it.key}`, it, detail: true });
    }
    this.rows.draw(this.body, items, item => item.key,
      item => item.detail ? new Detail(this.app).element : this.row(item.it),
      (row, item) => item.detail ? row.detail.draw(item.it) : this.update(row, item.it));
    this.more.hidden = list.length <= this.limit;
    write(this.more, `${list.length - this.limit} more`);
  }

  row(it) {
    const cell = (kind, label, ...children) => make("td", { class: kind, role: "cell", "data-label": label }, ...children);
    const id = make("button", { type: "button", class: "id", title: it.id, "aria-expanded": "false" });
    id.addEventListener("click", () => {
      const { state } = this.app;
      this.app.go({ at: state.at === it.key ? "" : it.key });
    });
    const parts = {
      status: cell("of-status"), host: cell("of-host", "Host"), id: cell("of-id", null, id, make("span", { class: "mono faint" })), version: cell("of-version", "Version"),
      ports: cell("of-ports", "Ports"), created: cell("of-age", "Age", moment("")), updated: cell("of-age", "Changed", moment("")),
      check: cell("of-check", "Check"), commands: cell("of-commands"),
    };
    const row = make("tr", { role: "row" }, ...Object.values(parts));
    row.parts = parts;
    row.opener = id;
    return row;
  }

  update(row, it) {
    const { app } = this;
    const { store } = app;
    const open = app.state.at === it.key;
    row.opener.setAttribute("aria-expanded", String(open));
    row.classList.toggle("opened", open);
    const own = store.owns(it);
    const check = own ? store.local.checks[it.id] : null;
    const excluded = store.excludedOf.get(it.key) || [];
    const failure = !check && this.failing.has(it) ? app.causes.failure(it) : "";
    const evidence = check ? `${check.args}|${check.last?.at}|${check.damped?.until}|${check.status}` : failure;
    const stamp = `${own}|${evidence}|${excluded.map(x => x.service_port + x.explanation).join()}|${app.hostPage(it.hostname)}|${app.busy.has(it.key)}`;
    if (row.shown === it && row.stamp === stamp) return;
    row.shown = it;
    row.stamp = stamp;
    const { parts } = row;
    if (row.status !== it.status) parts.status.replaceChildren(statusWord(it.status));
    row.status = it.status;
    row.classList.toggle("gone", it.status === "Gone");
    write(parts.host, it.hostname);
    write(row.opener, it.container || it.id);
    write(parts.id.lastChild, it.container && it.id);
    write(parts.version, it.version || "–");
    parts.version.title = it.image;
    parts.ports.replaceChildren(...portsOf(it), ...labelsOf(it), ...excluded.map(x =>
      make("span", { class: "why" }, icon("suspect"), `not routed${x.service_port ? ` on port ${x.service_port}` : ""}: ${x.explanation}`)));
    setMoment(parts.created.firstChild, it.created);
    setMoment(parts.updated.firstChild, it.updated);
    parts.check.replaceChildren(...this.evidence(it, own, check, failure));
    // Keep an unchanged button: the user may be about to press it.
    const verbs = `${own}|${it.status === "Gone"}|${it.status === "Draining"}|${app.busy.has(it.key)}`;
    if (row.verbs !== verbs) parts.commands.replaceChildren(...this.commands(it, own));
    row.verbs = verbs;
  }

  // A summary of the last check result.
  evidence(it, own, check, failure) {
    if (own && check) {
      const last = check.last;
      if (check.damped) return [make("span", { class: "why" }, icon("suspect"), `held back: ${check.damped.rule}`)];
      if (!last) return [make("span", { class: "faint", text: `${check.kind}: no result yet` })];
      return [make("span", { class: last.healthy ? "faint" : "why", title: `${check.args}\n${last.output}` },
        last.healthy ? "" : icon("unhealthy"), `${check.kind}: ${last.summary}`)];
    }
    if (it.status === "Unhealthy") return [make("span", { class: "why", title: failure }, icon("unhealthy"), failure || REASONS.Unhealthy)];
    if (own) return [make("span", { class: "faint", text: "no check" })];
    const page = this.app.hostPage(it.hostname, it.key);
    return [page ? make("a", { href: page, rel: "noreferrer" }, `see ${it.hostname} `, icon("out"))
      : make("span", { class: "faint", text: it.status === "Down" ? "host is dead" : "known only to its host" })];
  }

  commands(it, own) {
    if (!own || it.status === "Gone") return [];
    const busy = this.app.busy.has(it.key);
    const draining = it.status === "Draining";
    return [make("button", {
      type: "button", disabled: busy, class: "command", "aria-label": `${draining ? "Undrain" : "Drain"} ${it.name} ${it.container || it.id}`,
      click: () => draining ? this.app.undrain(it) : this.app.drain(it),
    }, busy ? "…" : draining ? "Undrain" : "Drain")];
  }
}

// Labels that change the balancing. The explanation of the service has their effect.
function labelsOf(it) {
  const labels = [it.backup && "backup", it.sticky && `sticky by ${it.sticky}`, it.closes && "closes when unhealthy"];
  return labels.filter(Boolean).map(text => make("span", { class: "port faint", text }));
}

function portsOf(it) {
  const all = (it.ports || []).map(port => {
    const offered = port.service_port > 0;
    const text = offered ? `${port.service_port} → ${port.port}` : String(port.port);
    const browsable = port.type === "tcp" && port.ip && !port.private && it.mode !== "tcp";
    const part = browsable ? link(port.ip, port.port, text) : make("span", { text });
    part.title = `${port.type} ${port.ip || ""}:${port.port}`;
    return make("span", { class: "port" }, part, port.type === "tcp" ? "" : ` ${port.type}`,
      port.private ? make("span", { class: "faint", text: " private" }) : "");
  });
  return all.length ? all : [make("span", { class: "faint", text: "none" })];
}

// Details of one instance, fetched when it is opened and after each of its changes.
class Detail {
  asked = null;

  constructor(app) {
    this.app = app;
    this.explanation = new Explanation(app.store);
    this.steps = make("div", { class: "wide" }, make("h4", { text: "Steps" }), this.explanation.element);
    this.box = make("div", { class: "detail", role: "group", "aria-label": "Details" });
    this.element = make("tr", { class: "detail-row", role: "row" }, make("td", { colspan: String(COLUMNS.length), role: "cell" }, this.box));
    this.element.detail = this;
  }

  draw(it) {
    const { store } = this.app;
    const stamp = `${it.key}|${it.container}|${it.updated}|${it.status}|${store.revision.routes}|${store.owns(it) ? store.revision.local : store.local.concealed}`;
    if (this.asked === stamp) return;
    this.asked = stamp;
    this.explanation.draw(it.id, `${it.status}|${store.revision.routes}|${store.local.concealed}`, `${it.name} ${it.id} at ${it.hostname}`);
    if (!this.box.firstChild) this.show(it, null, "");
    const path = `/api/v2/instances/${encodeURIComponent(it.hostname)}/${encodeURIComponent(it.id)}`;
    ask(path).then(document => this.show(it, document, ""), error => this.show(it, null, error.message))
      .finally(() => this.app.dirty());
  }

  show(it, document, trouble) {
    const { store } = this.app;
    const check = document?.check || (store.owns(it) ? store.local.checks[it.id] : null);
    const facts = [...it.container ? [["Container", it.container]] : [], ["ID", it.id], ["Image", it.image], ["Mode", it.mode], ["Weight", it.weight ?? "–"],
      ["Created", when(it.created)], ["Updated", when(it.updated)],
      ["Ports", (it.ports || []).map(p => `${p.type} ${p.ip || ""}:${p.port}${p.service_port ? ` for service port ${p.service_port}` : ""}${p.private ? " (private)" : ""}`).join(", ") || "none"]];
    const parts = [make("div", {}, make("h4", { text: "Instance" }), list(facts))];
    if (check) parts.push(make("div", {}, make("h4", { text: "Check" }), ...checkOf(check)));
    else {
      const page = this.app.hostPage(it.hostname, it.key);
      const failure = it.status === "Unhealthy" ? make("p", { class: "why" }, icon("unhealthy"), document?.failure || REASONS.Unhealthy) : null;
      parts.push(make("div", {}, make("h4", { text: "Check" }), failure, make("p", {}, "Only the instance's host has all results. ",
        page ? make("a", { href: page, rel: "noreferrer" }, `Open the page of ${it.hostname} `, icon("out")) : null)));
    }
    const routes = (document?.routes || []).map(route => make("li", { class: route.routed ? "" : "why" },
      route.routed ? icon("alive", "alive") : icon("suspect"), ` ${route.service_port || "no port"}: `,
      route.routed ? "routed" : route.reason === "not-alive" ? `not routed: it is ${it.status.toLowerCase()}` : route.explanation || route.reason || "not routed"));
    if (document) parts.push(make("div", {}, make("h4", { text: "Routes" }), routes.length ? make("ul", {}, ...routes) : make("p", { text: it.project ? "Its project reaches it by name, through stand-ins." : "The instance has no service port." })));
    if (trouble) parts.push(make("p", { class: "why" }, icon("suspect"), trouble));
    place(this.box, [...parts, this.steps]);
  }
}

export function list(pairs) {
  return make("dl", {}, ...pairs.flatMap(([name, value]) => [make("dt", { text: name }), make("dd", { text: String(value) })]));
}

// "failed once", "42 failures in a row".
function streak(number, healthy) {
  if (number === 1) return healthy ? "passed once" : "failed once";
  return `${whole(number)} ${healthy ? "successes" : "failures"} in a row`;
}

function checkOf(check) {
  const last = check.last;
  const schedule = check.interval_ms ? `every ${lasting(check.interval_ms)}, timeout ${lasting(check.timeout_ms)}` : "by events";
  const pairs = [["Kind", `${check.kind}, ${schedule}`], ["Target", check.args || "–"],
    ["Thresholds", `alive after ${plural(check.rise, "success", "successes")}, unhealthy after ${plural(check.fall, "failure")}`],
    ["Status", last && check.in_a_row ? `${check.status}: ${streak(check.in_a_row, last.healthy)}` : check.status]];
  if (last) pairs.push(["Last result", `${last.healthy ? "passed" : "failed"}: ${last.summary}, after ${lasting(last.duration_ms)}, at ${when(last.at)}`]);
  if (check.damped) pairs.push(["Held back", `${check.damped.rule}, until ${when(check.damped.until)}`]);
  for (const notice of check.notices || []) pairs.push(["Notice", notice]);
  return [list(pairs), last?.output ? make("pre", { tabindex: "0", "aria-label": "Output of the check" }, make("code", { text: last.output })) : null];
}
