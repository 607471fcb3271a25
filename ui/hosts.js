// The section Hosts: all hosts, and a map of the instances on each host.

import { AdmissionsView, shortFingerprint } from "./admissions.js";
import { Keyed, bar, counts, icon, make, moment, place, plural, setMoment, write } from "./dom.js";
import { exactly } from "./filter.js";

const ROWS = 500;
// A larger map is slow and hard to read.
const CELLS = 3000;
const COLUMNS = ["State", "Host", "Address", "Kind", "Version", "Last contact", "Last change", "Instances"];
const STATES = {
  alive: ["alive", "Alive"], suspect: ["suspect", "Suspect"], dead: ["down", "Dead"], left: ["gone", "Left"],
};
const WORST = ["Down", "Unhealthy", "Unknown", "Draining", "Alive", "Gone"];

export function hostState(state, number = null) {
  const [sign, word] = STATES[state] || ["unknown", state];
  return make("span", { class: `status host-${Object.hasOwn(STATES, state) ? state : "other"}` }, icon(sign), number === null ? word : `${number} ${word.toLowerCase()}`);
}

export class HostsView {
  rows = new Keyed();
  lines = new Keyed();

  constructor(root, app) {
    this.app = app;
    this.body = make("tbody", { role: "rowgroup" });
    this.note = make("p", { class: "empty" });
    const table = make("table", { class: "hosts", role: "table" }, make("thead", { role: "rowgroup" },
      make("tr", { role: "row" }, ...COLUMNS.map(text => make("th", { scope: "col", role: "columnheader", text })))), this.body);
    this.map = make("div", { class: "map", tabindex: "0", role: "region", "aria-label": "Instances by host" });
    this.mapNote = make("p", { class: "faint" });
    this.admissions = new AdmissionsView(app);
    this.mapHead = make("tr");
    this.mapBody = make("tbody");
    this.map.append(make("table", {}, make("thead", {}, this.mapHead), this.mapBody));
    root.append(make("div", { class: "view-head" }, make("h2", { text: "Hosts" })), make("div", { class: "table card" }, table), this.note,
      this.admissions.element,
      make("div", { class: "view-head" }, make("h2", { text: "Instances by host" }), this.mapNote), this.map);
  }

  draw() {
    const { selection, state } = this.app;
    const hosts = selection.hosts();
    const isFiltered = Boolean(state.q.trim());
    this.countInstances();
    this.rows.draw(this.body, hosts.slice(0, ROWS), host => host.name, host => this.row(host), (row, host) => this.update(row, host));
    const more = hosts.length - ROWS;
    write(this.note, !hosts.length ? (isFiltered ? "No host matches." : "No hosts.") : more > 0 ? `${more} more: narrow the filter to see them.` : "");
    this.note.hidden = !this.note.textContent;
    this.admissions.draw();
    this.drawMap(hosts, isFiltered);
    this.app.tell(isFiltered ? `${plural(hosts.length, "host")} found` : "");
  }

  // Counts by status of all instances of each host, with and without a filter.
  countInstances() {
    const { store, state } = this.app;
    const stamp = `${store.revision.instances}|${state.gone}`;
    if (this.counted === stamp) return;
    this.counted = stamp;
    this.byHost = new Map();
    for (const it of store.instances.values()) {
      if (it.status === "Gone" && !state.gone) continue;
      let by = this.byHost.get(it.hostname);
      if (!by) this.byHost.set(it.hostname, by = {});
      by[it.status] = (by[it.status] || 0) + 1;
    }
  }

  row(host) {
    const cell = (kind, label) => make("td", { class: kind, role: "cell", "data-label": label });
    const parts = {
      state: cell("of-status"), name: cell("of-host"), address: cell("of-address", "Address"), kind: cell("of-kind", "Kind"),
      version: cell("of-version", "Version"),
      heard: cell("of-age", "Last contact"), changed: cell("of-age", "Last change"), instances: cell("of-counts"),
    };
    parts.changed.append(moment(""));
    const page = this.app.hostPage(host.name);
    parts.name.append(page && !host.own ? make("a", { href: page, rel: "noreferrer", text: host.name }) : make("b", { text: host.name }));
    if (host.own) parts.name.append(" ", make("span", { class: "tag", text: "this host" }));
    const zone = make("span", { class: "tag" });
    const key = make("span", { class: "mono faint" });
    parts.name.append(" ", zone, " ", key);
    const row = make("tr", { role: "row" }, ...Object.values(parts));
    Object.assign(row, { parts, zone, key });
    return row;
  }

  update(row, host) {
    const by = this.byHost.get(host.name) || {};
    if (row.shown === host && row.by === by) return;
    row.shown = host;
    row.by = by;
    const { parts } = row;
    if (row.state !== host.state) parts.state.replaceChildren(hostState(host.state));
    row.state = host.state;
    row.classList.toggle("gone", host.state === "left");
    write(row.zone, host.zone || host.region || "");
    row.zone.hidden = !row.zone.textContent;
    write(row.key, shortFingerprint(host.fingerprint || ""));
    row.key.title = host.fingerprint ? `Fingerprint ${host.fingerprint}` : "";
    write(parts.address, host.address || "–");
    write(parts.kind, host.kind);
    write(parts.version, host.agent_commit ? `${host.agent_version} (${host.agent_commit})` : host.agent_version || "–");
    parts.heard.replaceChildren(host.last_heard ? moment(host.last_heard) : host.state !== "alive" ? "unknown" : host.address ? "now" : "never");
    setMoment(parts.changed.firstChild, host.last_changed);
    const number = Object.values(by).reduce((a, b) => a + b, 0);
    const href = this.app.link({ tab: "services", q: exactly("host", host.name), gone: this.app.state.gone });
    parts.instances.replaceChildren(...number ? [bar(by), make("a", { href, text: plural(number, "instance") }), " ", ...counts(by, true)]
      : [make("span", { class: "faint", text: "none" })]);
  }

  drawMap(hosts, isFiltered) {
    const { selection } = this.app;
    const found = selection.services();
    const instances = selection.instancesByHost();
    const present = hosts.filter(host => host.state !== "left");
    const columns = present.slice(0, 100);
    const services = found.rows.map(it => it.service).filter(service => columns.some(host => instances.get(host.name)?.has(service.name)));
    const room = Math.max(1, Math.floor(CELLS / Math.max(1, columns.length)));
    const rows = services.slice(0, room);
    const state = name => STATES[name]?.[1].toLowerCase() || name;
    const head = columns.map(host => `${host.name}|${host.state}`).join("\n");
    if (this.headed !== head) {
      this.headed = head;
      this.mapHead.replaceChildren(make("th", { scope: "col", text: "Service" }), ...columns.map(host =>
        make("th", { scope: "col", class: `host-${host.state}`, title: `${host.name}: ${state(host.state)}` },
          make("span", {}, make("span", { text: host.name }), host.state === "alive" ? "" : ` (${state(host.state)})`))));
    }
    this.lines.draw(this.mapBody, rows, service => service.name, service => {
      const href = this.app.link({ tab: "services", q: exactly("name", service.name), open: new Set([service.name]) });
      const row = make("tr", {}, make("th", { scope: "row", title: service.name }, make("a", { href, text: service.name })));
      row.cells_ = [];
      return row;
    }, (row, service) => {
      const stamp = `${service.revision}|${head}|${this.app.state.q}|${this.app.state.gone}`;
      if (row.stamp === stamp) return;
      row.stamp = stamp;
      place(row, [row.firstChild, ...columns.map(host => mapCell(instances.get(host.name)?.get(service.name), service.name, host.name))]);
    });
    const left = services.length - rows.length;
    const away = present.length - columns.length;
    const words = [];
    if (left > 0) words.push(`${plural(left, "more service")}`);
    if (away > 0) words.push(`${plural(away, "more host")}`);
    write(this.mapNote, words.length ? `${words.join(" and ")} not shown: narrow the filter` : isFiltered ? "matching the filter" : "");
    this.map.hidden = !rows.length;
  }
}

function mapCell(by, service, host) {
  if (!by) return make("td");
  const worst = WORST.find(status => by[status]);
  const number = Object.values(by).reduce((a, b) => a + b, 0);
  const words = Object.entries(by).map(([status, count]) => `${count} ${status}`).join(", ");
  return make("td", { class: worst.toLowerCase(), title: `${service} on ${host}: ${words}` },
    icon(worst.toLowerCase()), number > 1 ? make("small", { text: String(number) }) : null, make("span", { class: "unseen", text: words }));
}
