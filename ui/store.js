// State of the cluster: the documents of the API and all changes since, indexed for the views.

// Statuses of the instances that were stopped or removed, and of those of a dead host. The API has one word for both.
export const GONE = "Gone";
export const DOWN = "Down";
// The status under which the event of a host is drawn.
const HOST_STATUSES = { alive: "Alive", dead: DOWN, left: GONE };
// The agent keeps the same number.
const CHANGES_MAX = 4096;

// The page's word for a status of the API.
export const shownStatus = status => status === "Tombstone" ? GONE : status;

// Why an instance with this status gets no calls.
export const REASONS = {
  Unhealthy: "its health check fails", Unknown: "not checked yet", Draining: "draining", [DOWN]: "its host is dead", [GONE]: "it was stopped or removed",
};

// The name of a service within its project.
export const shortName = (name, project) => project && name.startsWith(`${project}/`) ? name.slice(project.length + 1) : name;

export function instanceKey(host, id) {
  return `${host}/${id}`;
}

const reasonKey = (host, id, time) => `${instanceKey(host, id)} ${Date.parse(time)}`;

// The reason of an event of the history, or "".
export function reasonOf({ address_changes = [], reason, by }) {
  return [...address_changes.map(({ from, to }) => `address ${from} → ${to}`), reason, by && `by ${by}`].filter(Boolean).join("; ");
}

// The texts that the filter searches, made once for each state of an instance.
function searchable(instance) {
  const ports = new Set();
  for (const port of instance.ports || []) {
    ports.add(String(port.port));
    if (port.service_port) ports.add(String(port.service_port));
  }
  const fields = {
    name: instance.name.toLowerCase(), host: instance.hostname.toLowerCase(), id: `${instance.id}\n${instance.container}`.toLowerCase(),
    status: [instance.status.toLowerCase()], version: `${instance.version}\n${instance.image}`.toLowerCase(), port: ports,
  };
  const words = [fields.name, fields.host, fields.id, ...fields.status, fields.version, ...ports];
  // A search may also use the API's word.
  if (instance.status === GONE) fields.status.push("tombstone");
  return { fields, text: words.join("\n") };
}

// A copy with another status, the name of its container, and its search texts.
function indexed(instance, status, containers) {
  const copy = { ...instance, status, container: containers.get(instance.id) ?? "", key: instanceKey(instance.hostname, instance.id) };
  return Object.assign(copy, searchable(copy));
}

class Service {
  instances = new Map();
  sorted = null;
  facts = null;
  // Grows with each change; views compare it to redraw only changed services.
  revision = 0;

  constructor(name, verdict = {}) {
    this.name = name;
    // The keys of the agent's summary that the instances do not tell.
    this.verdict = verdict;
  }

  // "up", "degraded", "down" or "idle".
  get condition() {
    return this.verdict.condition;
  }

  touch() {
    this.sorted = null;
    this.facts = null;
    this.revision++;
  }

  list() {
    this.sorted ||= [...this.instances.values()].sort((a, b) =>
      compare(a.hostname, b.hostname) || compare(a.id, b.id));
    return this.sorted;
  }

  isDown() {
    return this.condition === "down";
  }

  // Whether it is down, and all its instances are gone. Lists show it with these instances.
  isMissed() {
    return this.isDown() && !this.summary().present;
  }

  // Counts by status, and the versions, ports, modes and hosts of the instances that are not gone.
  summary() {
    if (this.facts) return this.facts;
    const by = {}, versions = new Map(), ports = new Set(), hosts = new Set(), modes = new Set();
    let newest = "", project = "";
    for (const it of this.instances.values()) {
      by[it.status] = (by[it.status] || 0) + 1;
      if (it.updated > newest) newest = it.updated;
      project ||= it.project?.name ?? "";
      if (it.status === GONE) continue;
      versions.set(it.version, (versions.get(it.version) || 0) + 1);
      hosts.add(it.hostname);
      modes.add(it.mode);
      for (const port of it.ports || []) if (port.service_port || port.private) ports.add(port.service_port || port.port);
    }
    const present = this.instances.size - (by[GONE] || 0);
    this.facts = {
      by, present, alive: by.Alive || 0, versions, hosts, modes: [...modes], newest, project,
      ports: [...ports].sort((a, b) => a - b),
    };
    return this.facts;
  }
}

// Order of services. Draining an instance does not move its service.
const SEVERITIES = { down: 0, degraded: 1 };

export function compare(a, b) {
  return a < b ? -1 : a > b ? 1 : 0;
}

export class Store {
  overview = null;
  local = { problems: [], sources: {}, remarks: [], checks: {}, listeners: {} };
  // The problems of the other members; null until they have answered.
  cluster = null;
  // All hosts that the agent lists, and by name those that were not expelled.
  listedHosts = [];
  hosts = new Map();
  admissions = { guests: [], invitations: [], expulsions: [] };
  // Keys of the instances that dead hosts had.
  down = new Set();
  services = new Map();
  instances = new Map();
  // By the name of a service: its verdict, its home, and the mode of its routes.
  verdicts = new Map();
  homes = new Map();
  modes = new Map();
  routes = [];
  namedRoutes = [];
  excluded = [];
  excludedOf = new Map();
  bindIp = "";
  planePorts = new Map();
  changes = [];
  changeIds = new Set();
  // Status of each instance after its latest change.
  latest = new Map();
  changesComplete = true;
  // From the history: names of containers by ID, reasons of changes, and the events that concern no instance.
  containers = new Map();
  reasons = new Map();
  events = [];
  // One number for each part; views compare it to redraw only changed parts.
  revision = { overview: 0, local: 0, cluster: 0, hosts: 0, instances: 0, routes: 0, changes: 0, admissions: 0 };
  names = null;

  setOverview(document) {
    this.overview = document;
    this.revision.overview++;
  }

  setLocal(document) {
    this.local = { problems: [], sources: {}, remarks: [], checks: {}, listeners: {}, ...document };
    this.revision.local++;
  }

  setCluster(document) {
    this.cluster = document;
    this.revision.cluster++;
  }

  setAdmissions(document) {
    if (JSON.stringify(document) === JSON.stringify(this.admissions)) return;
    this.admissions = document;
    this.revision.admissions++;
    this.setHosts(this.listedHosts);
  }

  setHosts(list) {
    // Another machine may have joined under the name of an expelled one.
    const isExpelled = host => host.state === "left" && this.admissions.expulsions.some(it => it.name === host.name);
    this.listedHosts = list;
    this.hosts = new Map(list.filter(host => !isExpelled(host)).map(host => [host.name, host]));
    this.revision.hosts++;
    const down = new Set(list.flatMap(host => (host.down_instances || []).map(id => instanceKey(host.name, id))));
    const isSame = down.size === this.down.size && [...down].every(key => this.down.has(key));
    this.down = down;
    if (!isSame) this.reviseStatuses();
  }

  // Whether an instance is down that the page has never received: the agent may learn of an earlier death from a peer.
  lacksInstances() {
    return [...this.down].some(key => !this.instances.has(key));
  }

  statusOf({ hostname, id, recorded }) {
    return recorded === GONE && this.down.has(instanceKey(hostname, id)) ? DOWN : recorded;
  }

  reviseStatuses() {
    const changed = [...this.instances.values()].filter(it => it.status !== this.statusOf(it));
    for (const instance of changed) this.put(instance);
    if (changed.length) this.revision.instances++;
  }

  setInstances(document) {
    const old = this.services;
    this.services = new Map();
    this.instances = new Map();
    this.names = null;
    for (const instance of document.instances) this.put({ ...instance, recorded: shownStatus(instance.status) });
    // Continue the revisions, so that views redraw the new services.
    for (const service of this.services.values()) service.revision += (old.get(service.name)?.revision || 0) + 1;
    this.revision.instances++;
  }

  setConditions(document) {
    this.verdicts = new Map(document.services.map(({ name, condition, causes }) => [name, { condition, causes }]));
    for (const service of this.services.values()) {
      const verdict = this.verdicts.get(service.name) ?? {};
      if (JSON.stringify(service.verdict) === JSON.stringify(verdict)) continue;
      service.verdict = verdict;
      service.touch();
      this.revision.instances++;
    }
  }

  setHomes(document) {
    this.homes = new Map(document.homes.map(home => [home.service, home]));
  }

  setRoutes(document) {
    this.routes = document.routes;
    this.namedRoutes = document.named_routes || [];
    this.modes = new Map([...this.routes, ...this.namedRoutes].filter(it => it.mode !== "udp").map(it => [it.service, it.mode]));
    this.excluded = document.excluded;
    this.bindIp = document.bind_ip || "";
    this.excludedOf = new Map();
    for (const it of document.excluded) {
      const key = instanceKey(it.hostname, it.id);
      const all = this.excludedOf.get(key) || [];
      all.push(it);
      this.excludedOf.set(key, all);
    }
    this.revision.routes++;
  }

  setProxy(document) {
    this.planePorts = new Map((document.ports || []).map(port => [port.service_port, port]));
    this.revision.routes++;
  }

  setChanges(document) {
    this.changes = [];
    this.changeIds = new Set();
    this.latest = new Map();
    this.changesComplete = document.complete;
    for (const change of document.changes) this.remember(change);
  }

  remember(change) {
    if (this.changeIds.has(change.id)) return;
    this.changeIds.add(change.id);
    const key = instanceKey(change.instance.hostname, change.instance.id);
    const recorded = shownStatus(change.instance.status);
    // The agent infers the end of the instances of a dead host.
    const status = change.derived && recorded === GONE ? DOWN : recorded;
    change.previous = shownStatus(change.previous);
    if (change.previous === GONE && this.latest.get(key) === DOWN) change.previous = DOWN;
    this.latest.set(key, status);
    change.instance = indexed(change.instance, status, this.containers);
    change.status = status;
    change.time = Date.parse(change.at);
    this.changes.push(change);
    if (this.changes.length > CHANGES_MAX) {
      this.changeIds.delete(this.changes.shift().id);
      this.changesComplete = false;
    }
    this.revision.changes++;
  }

  // Takes a history, which replaces the events from the time `since`.
  setHistory({ events, homes = [], containers = {} }, since) {
    const others = [];
    for (const event of [...events, ...homes]) {
      const time = Date.parse(event.at), reason = reasonOf(event);
      if (event.kind !== "instance") others.push({ id: `${event.at} ${event.host} ${event.kind} ${event.service}`, time, event, status: HOST_STATUSES[event.state] });
      else if (reason) this.reasons.set(reasonKey(event.host, event.id, event.at), reason);
    }
    for (const key of this.reasons.keys()) if (this.reasons.size > CHANGES_MAX) this.reasons.delete(key);
    this.events = [...this.events.filter(it => it.time < since), ...others.filter(it => it.time >= since)].slice(-CHANGES_MAX);
    this.revision.changes++;
    this.setContainers(containers);
  }

  setContainers(containers) {
    const changed = new Set(Object.keys(containers).filter(id => this.containers.get(id) !== containers[id]));
    if (!changed.size) return;
    // A dead host no longer reports the names of its instances.
    const kept = [...this.instances.values()].filter(it => it.container).map(it => [it.id, it.container]);
    this.containers = new Map([...kept, ...Object.entries(containers)]);
    for (const it of this.instances.values()) if (changed.has(it.id)) this.put(it);
    for (const it of this.changes) if (changed.has(it.instance.id)) it.instance = indexed(it.instance, it.status, this.containers);
    this.revision.instances++;
  }

  // The name of an instance's container, or else its ID.
  label(id) {
    return this.containers.get(id) ?? id;
  }

  // A text of the agent, with the name of each container before its ID.
  withNames(text) {
    return text.replace(/\b[0-9a-f]{12}\b/g, id => text.includes(this.label(id)) ? id : `${this.label(id)} (${id})`);
  }

  // The reason that the instance's host has recorded for a change, or "".
  recordedReason({ derived, instance }) {
    return !derived && this.reasons.get(reasonKey(instance.hostname, instance.id, instance.updated)) || "";
  }

  // Applies a change from the event stream.
  apply(change) {
    const { instance } = change;
    this.remember(change);
    this.put({ ...instance, recorded: shownStatus(instance.status) });
    this.revision.instances++;
  }

  put(raw) {
    const instance = indexed(raw, this.statusOf(raw), this.containers);
    const before = this.instances.get(instance.key);
    if (before && before.name !== instance.name) this.take(before);
    let service = this.services.get(instance.name);
    if (!service) {
      service = new Service(instance.name, this.verdicts.get(instance.name));
      this.services.set(instance.name, service);
      this.names = null;
    }
    this.instances.set(instance.key, instance);
    service.instances.set(instance.key, instance);
    service.touch();
  }

  take(instance) {
    const service = this.services.get(instance.name);
    service.instances.delete(instance.key);
    service.touch();
    if (service.instances.size) return;
    this.services.delete(service.name);
    this.names = null;
  }

  // All services: unhealthy ones first, then by name.
  sortedServices() {
    this.names ||= [...this.services.values()].sort((a, b) => compare(a.name.toLowerCase(), b.name.toLowerCase()) || compare(a.name, b.name));
    const groups = [[], [], []];
    for (const service of this.names) groups[SEVERITIES[service.condition] ?? 2].push(service);
    return groups.flat();
  }

  // Counts of all instances by status.
  totals() {
    const by = {};
    for (const service of this.services.values()) {
      for (const [status, number] of Object.entries(service.summary().by)) by[status] = (by[status] || 0) + number;
    }
    return by;
  }

  // The mode of its routes. Without a route, the modes of its instances.
  modeOf(service) {
    return this.modes.get(service.name) ?? service.summary().modes.join(", ");
  }

  // The option of a deploy with which a service of a project gets figures of requests, or "" if it needs none.
  httpOption(name) {
    const project = this.services.get(name)?.summary().project;
    return project && this.modes.get(name) === "tcp" ? `--http ${shortName(name, project)}` : "";
  }

  ownHost() {
    return this.overview?.hostname || "";
  }

  // Whether this agent checks and drains the instance: it runs on this host, or is in its static file.
  owns(instance) {
    return instance.hostname === this.ownHost() || this.local.checks[instance.id]?.service === instance.name;
  }
}
