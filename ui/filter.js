// The filter, and the rows of each section that match it.
//
// A row must match all words. `field:word` searches in one field, `field=word` compares the whole field, and `-word`
// excludes matches.

import { GONE, REASONS, compare, instanceKey } from "./store.js";
import { destination, namedPort, portKey } from "./traffic.js";

const FIELD = /^(name|host|id|status|version|port)([:=])(.*)$/;
// The URL keeps 200 characters of the filter.
const EXACT_MAX = 150;

export function parse(text) {
  const terms = [];
  for (let word of text.toLowerCase().split(/\s+/)) {
    const not = word.startsWith("-") && word.length > 1;
    if (not) word = word.slice(1);
    if (!word) continue;
    const [, field, sign, value] = FIELD.exec(word) || [null, "", "", word];
    if (value) terms.push({ field, exact: sign === "=", word: value, not });
  }
  return terms;
}

function holds(it, { field, exact, word }) {
  if (!field) return it.text.includes(word);
  const value = it.fields[field];
  // `port:80` does not match 8080; the beginning of a status is enough.
  if (field === "port") return value.has(word);
  if (field === "status") return value.some(status => status.startsWith(word));
  return exact ? value.split("\n").includes(word) : value.includes(word);
}

// `it` has `text` and `fields`, in lower case.
export function matches(it, terms) {
  return terms.every(term => holds(it, term) !== term.not);
}

export function selectsStatus(term) {
  return term.field === "status" && !term.not;
}

// The filter text with another status, or without one.
export function withStatus(text, status) {
  const words = text.split(/\s+/).filter(word => word && !/^status[:=]/i.test(word));
  if (status) words.push(`status:${status.toLowerCase()}`);
  return words.join(" ");
}

// The filter text that finds exactly this name, host or ID.
export function exactly(field, value) {
  if (value.length > EXACT_MAX || /\s/.test(value)) return value.trim().split(/\s+/).map(word => `${field}:${word}`).join(" ");
  return `${field}=${value}`;
}

export function hostSearch(host) {
  // The page calls a dead host "down", the API "dead".
  const status = host.state === "dead" ? ["down", "dead"] : [host.state];
  const fields = { host: host.name.toLowerCase(), name: "", id: "", version: "", port: new Set(), status };
  return { fields, text: [fields.host, host.address, ...status, host.kind].join("\n").toLowerCase() };
}

// The search texts of a row that is about hosts, and perhaps a service.
export function textSearch(text, hosts, name = "", status = []) {
  const fields = { host: hosts.join("\n").toLowerCase(), name: name.toLowerCase(), id: "", version: "", port: new Set(), status };
  return { fields, text: [text, fields.host, name, ...status].join("\n").toLowerCase() };
}

export function routeSearch(item, store) {
  const all = [...item.endpoints, ...item.excluded];
  const statuses = new Set(item.excluded.map(it => it.status.toLowerCase()));
  if (item.endpoints.length) statuses.add("alive");
  const fields = {
    name: item.service.toLowerCase(), host: all.map(it => it.hostname).join("\n").toLowerCase(),
    id: all.flatMap(it => [it.id, store.label(it.id)]).join("\n").toLowerCase(), version: "", status: [...statuses],
    port: new Set([String(parseInt(item.port)), ...item.endpoints.map(it => it.address.slice(it.address.lastIndexOf(":") + 1))]),
  };
  const words = [fields.name, fields.host, fields.id, item.mode, ...fields.status, ...fields.port,
    ...item.endpoints.map(destination), ...item.excluded.map(it => it.reason)];
  return { fields, text: words.join("\n").toLowerCase() };
}

// A predicate for the lines of the map: one end must match the words, and neither end may be excluded.
export function lineFilter(store, text) {
  const terms = parse(text);
  const [wanted, excluding] = [false, true].map(not => terms.filter(term => term.not === not));
  const verdicts = new Map();
  const verdict = ({ key, kind, name }) => {
    if (!verdicts.has(key)) {
      const items = nodeSearch(store, kind, name);
      verdicts.set(key, { isWanted: items.some(item => matches(item, wanted)), isAllowed: items.some(item => matches(item, excluding)) });
    }
    return verdicts.get(key);
  };
  return line => {
    const from = verdict(line.from), to = verdict(line.to);
    return (from.isWanted || to.isWanted) && from.isAllowed && to.isAllowed;
  };
}

// The instances of a service, or its name if the catalog has none; or a host.
function nodeSearch(store, kind, name) {
  if (kind !== "service") return [hostSearch(store.hosts.get(name) || { name, state: "" })];
  const present = store.services.get(name)?.list().filter(instance => instance.status !== GONE);
  return present?.length ? present : [textSearch("", [], name)];
}

// Lists of a route with instances that get no new clients, each with their status and the reason.
const RESTING = [["standby", "Standby", "it is a backup, and another instance is healthy"], ["draining", "Draining", "draining; it keeps its sessions"]];

// The matching rows. Views draw them and tabs show their number, so both agree.
export class Selection {
  memos = new Map();
  matching = new Map();

  constructor(store, state) {
    this.store = store;
    // Returns the current state of the page.
    this.state = state;
  }

  memo(name, stamp, build) {
    const known = this.memos.get(name);
    if (known?.stamp === stamp) return known.value;
    const value = build();
    this.memos.set(name, { stamp, value });
    return value;
  }

  // Services with their matching instances; and for each status the number of services that the filter would find
  // with this status instead.
  services() {
    const { store } = this;
    const { q, gone } = this.state();
    return this.memo("services", `${store.revision.instances}|${gone}|${q}`, () => {
      const terms = parse(q);
      const wanted = terms.filter(selectsStatus);
      const others = terms.filter(term => !selectsStatus(term));
      const words = JSON.stringify(others);
      const withGone = gone || wanted.some(term => ["gone", "tombstone"].some(word => word.startsWith(term.word)));
      const rows = [], by = {};
      let instances = 0, all = 0;
      for (const service of store.sortedServices()) {
        const { list, statuses } = this.instancesOf(service, others, words);
        for (const status of statuses) by[status] = (by[status] || 0) + 1;
        const isMissed = service.isMissed();
        if (statuses.size > (statuses.has(GONE) && !gone && !isMissed ? 1 : 0)) all++;
        const shown = list.filter(it => (withGone || isMissed || it.status !== GONE) && matches(it, wanted));
        if (!shown.length) continue;
        instances += shown.length;
        rows.push({ service, list: shown });
      }
      if (this.matching.size > 2 * store.services.size + 100) this.matching.clear();
      return { rows, instances, all, by, withGone };
    });
  }

  instancesOf(service, terms, words) {
    const known = this.matching.get(service.name);
    if (known && known.service === service && known.revision === service.revision && known.words === words) return known;
    const list = service.list().filter(it => matches(it, terms));
    const found = { service, revision: service.revision, words, list, statuses: new Set(list.map(it => it.status)) };
    this.matching.set(service.name, found);
    return found;
  }

  // Matching instances by host and service, as counts by status.
  instancesByHost() {
    const services = this.services();
    return this.memo("instances", services, () => {
      const hosts = new Map();
      for (const { service, list } of services.rows) {
        for (const it of list) {
          let host = hosts.get(it.hostname);
          if (!host) hosts.set(it.hostname, host = new Map());
          let by = host.get(service.name);
          if (!by) host.set(service.name, by = {});
          by[it.status] = (by[it.status] || 0) + 1;
        }
      }
      return hosts;
    });
  }

  // Hosts that match, or have a matching instance. This host comes first.
  hosts() {
    const { store } = this;
    const { q, gone } = this.state();
    return this.memo("hosts", `${store.revision.hosts}|${store.revision.instances}|${gone}|${q}`, () => {
      const terms = parse(q);
      const instances = this.instancesByHost();
      const found = [...store.hosts.values()].filter(host =>
        !terms.length || matches(hostSearch(host), terms) || instances.has(host.name));
      return found.sort((a, b) => b.own - a.own || compare(a.name, b.name));
    });
  }

  routes() {
    const all = this.allRoutes();
    const { q } = this.state();
    return this.memo("routes", `${this.routesStamp()}|${q}`, () => {
      const terms = parse(q);
      return all.filter(item => matches(item, terms));
    });
  }

  routesStamp() {
    return `${this.store.revision.routes}|${this.store.revision.instances}`;
  }

  // One row for each service port of a service, also without a route: then the service is down, or another service
  // owns the port. Named ports have rows too. Services without an endpoint come first, then those with instances
  // left out.
  allRoutes() {
    const { store } = this;
    return this.memo("all routes", this.routesStamp(), () => {
      if (!store.revision.routes) return [];
      const rows = new Map();
      const row = (port, service, mode) => {
        const name = JSON.stringify([port, service]);
        if (!rows.has(name)) rows.set(name, { port, service, mode, endpoints: [], excluded: [], isOwner: false, isNamed: typeof port === "string" });
        return rows.get(name);
      };
      const routed = new Set();
      const add = (port, it) => {
        const item = row(port, it.service, it.mode);
        Object.assign(item, { endpoints: it.endpoints, isOwner: !item.isNamed });
        for (const endpoint of it.endpoints) routed.add(`${port} ${instanceKey(endpoint.hostname, endpoint.id)}`);
        for (const [list, status, explanation] of RESTING) {
          for (const endpoint of it.balancing?.[list] || []) {
            item.excluded.push({ ...endpoint, service: it.service, status, reason: list, explanation });
            routed.add(`${port} ${instanceKey(endpoint.hostname, endpoint.id)}`);
          }
        }
      };
      for (const it of store.routes) add(it.service_port, it);
      for (const it of store.namedRoutes) add(namedPort(it.service_port, it.mode === "udp"), it);
      for (const it of store.excluded) {
        const mode = store.instances.get(instanceKey(it.hostname, it.id))?.mode || "–";
        row(it.service_port, it.service, mode).excluded.push({ ...it, status: "Alive" });
        routed.add(`${it.service_port} ${instanceKey(it.hostname, it.id)}`);
      }
      for (const service of store.services.values()) {
        const { alive, present, ports } = service.summary();
        if (present && alive === present && ports.every(port => rows.has(JSON.stringify([port, service.name])))) continue;
        for (const it of service.list()) if (it.status !== GONE || service.isMissed()) this.addUnrouted(it, row, routed);
      }
      const owned = new Set(store.routes.map(it => it.service_port));
      const items = [...rows.values()].sort((a, b) =>
        severity(a) - severity(b) || a.isNamed - b.isNamed || compare(a.service.toLowerCase(), b.service.toLowerCase()) || parseInt(a.port) - parseInt(b.port));
      for (const item of items) {
        // Traffic figures are per port: only one row of a port shows them.
        if (!item.isNamed && !owned.has(item.port)) item.isOwner = true;
        owned.add(item.port);
        const key = portKey(item.port, item.isOwner ? "" : item.service);
        const project = item.isNamed ? store.services.get(item.service)?.summary().project ?? item.service.split("/")[0] : "";
        const head = JSON.stringify([item.service, item.mode, item.endpoints.length, item.excluded.map(it => it.status),
          item.isOwner && store.planePorts.get(item.port)?.trouble]);
        Object.assign(item, routeSearch(item, store), { key, label: item.service, head, project });
      }
      return items;
    });
  }

  // Adds an instance without a route to the rows of its service ports. `routed` has those that are listed already.
  addUnrouted(it, row, routed) {
    const explanation = it.status === "Alive" ? "its route is being updated" : REASONS[it.status];
    if (!explanation) return;
    const ports = (it.ports || []).filter(port => port.service_port && port.type === "tcp").map(port => [port.service_port, it.mode]);
    // An alive instance that a named route leaves out is in reserve, or has an exclusion for all its named ports.
    const named = (it.ports || []).filter(port => !port.service_port && port.private && it.status !== "Alive");
    ports.push(...named.map(port => [namedPort(port.port, port.type === "udp"), port.type === "udp" ? "udp" : it.mode]));
    for (const [port, mode] of new Map(ports)) {
      if (routed.has(`${port} ${it.key}`)) continue;
      row(port, it.name, mode).excluded.push({
        service: it.name, hostname: it.hostname, id: it.id, status: it.status, reason: it.status.toLowerCase(), explanation,
      });
    }
  }

  // Changes of instances and the other events, oldest first.
  changes() {
    const { store } = this;
    const { q } = this.state();
    return this.memo("changes", `${store.revision.changes}|${q}`, () => {
      const terms = parse(q);
      const search = ({ event, status = "" }) => textSearch(event.kind, [event.host], event.service, [status.toLowerCase(), event.state ?? event.kind]);
      const all = [...store.changes, ...store.events].sort((a, b) => a.time - b.time);
      return terms.length ? all.filter(it => matches(it.instance ?? search(it), terms)) : all;
    });
  }
}

function severity({ endpoints, excluded }) {
  if (!endpoints.length) return 0;
  return excluded.some(it => !["Draining", "Unknown", "Standby"].includes(it.status)) ? 1 : 2;
}
