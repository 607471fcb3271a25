// The section Overview: problems, totals, and the latest changes.

import { Keyed, PRESENT, agentNow, bar, icon, make, moment, place, plural, when, whole, write } from "./dom.js";
import { changesPlot, sparkline } from "./charts.js";
import { changeHeads, drawChanges } from "./changes.js";
import { Coverage, errorText, rate, writeErrors } from "./figures.js";
import { hostState } from "./hosts.js";
import { exactly, hostSearch, matches, parse, routeSearch, textSearch } from "./filter.js";
import { compare, instanceKey } from "./store.js";

const SOURCE_STATES = { listing: "loading", following: "up to date" };
const KINDS = { up: "healthy", degraded: "degraded" };
const LINES = 12;
const PROBLEMS_MS = 5000;
const CHANGES = 8;
const PLOT_MS = 600_000;

export class OverviewView {
  rows = new Keyed();
  problemsDue = 0;
  limit = LINES;

  constructor(root, app) {
    this.app = app;
    const card = (title, kind, ...children) => make("section", { class: `card padded ${kind}`, "aria-label": title }, make("h2", { text: title }), ...children);
    const line = kind => make("p", { class: kind });
    this.parts = {
      verdict: line("verdict"), cluster: make("dl"), services: line("big"), servicesBy: line("signs"), instances: line("big"), instancesBy: line("signs"),
      hosts: line("big"), hostsBy: line("signs"), silent: line("faint"), traffic: line("big"), errors: make("span"),
      attention: make("ul", { class: "attention" }), sources: make("ul", { class: "attention" }), changes: make("ol", { class: "timeline" }),
      changesSum: line("faint"),
    };
    this.parts.instancesBar = make("p");
    this.parts.trafficBy = make("p", { class: "faint" }, "Errors: ", this.parts.errors);
    this.coverage = new Coverage(app);
    this.spark = sparkline(240, 36);
    this.plot = changesPlot("Changes in the last 10 minutes");
    this.more = make("button", { type: "button", class: "more", hidden: true, click: () => {
      this.limit += 4 * LINES;
      this.draw();
    } });
    const { parts } = this;
    root.append(
      card("Needs attention", "", parts.verdict, parts.attention, this.more),
      make("div", { class: "cards" },
        card("Cluster", "of-cluster", parts.cluster),
        card("Services", "", parts.services, parts.servicesBy),
        card("Instances", "", parts.instances, parts.instancesBar, parts.instancesBy),
        card("Hosts", "", parts.hosts, parts.hostsBy, parts.silent),
        card("Traffic of the cluster", "", parts.traffic, this.spark.element, parts.trafficBy)),
      this.coverage.element,
      parts.sourcesCard = card("Discovery and listeners of this host", "", parts.sources),
      card("Latest changes", "", this.plot.element, parts.changesSum, parts.changesHeads = changeHeads(), parts.changes));
  }

  draw() {
    const { app } = this;
    const { store, state } = app;
    if (!store.overview) return;
    const terms = parse(state.q);
    this.cluster();
    this.numbers();
    this.traffic();
    this.askMembers();
    const { all, found: attention } = this.attention(terms);
    this.verdict(all);
    this.lines(this.parts.attention, attention.slice(0, this.limit), all.length && !attention.length ? "No problems match the filter." : "");
    this.more.hidden = attention.length <= this.limit;
    write(this.more, `${whole(attention.length - this.limit)} more`);
    this.lines(this.parts.sources, this.sources(), "");
    this.parts.sourcesCard.hidden = !this.parts.sources.firstChild;
    this.changes(terms);
    app.tell(terms.length ? `${plural(attention.length, "problem")} found` : "");
  }

  askMembers() {
    const { feed } = this.app;
    if (feed.phase !== "live" || performance.now() < this.problemsDue) return;
    this.problemsDue = performance.now() + PROBLEMS_MS;
    feed.problems.soon();
    // The cause of a problem changes without an event.
    feed.local.soon();
  }

  // The state of the whole cluster, whatever the filter is.
  verdict(attention) {
    const { store, feed } = this.app;
    const problems = attention.filter(it => !it.isNote);
    const down = problems.filter(it => it.isDown).length;
    const isUrgent = problems.some(it => it.sign === "unhealthy" || it.sign === "down");
    const [sign, words] = feed.phase !== "live" ? ["unknown", "State unknown"]
      : down ? ["unhealthy", `${plural(down, "service")} down`]
      : !store.overview.ready ? ["unknown", `Waiting for ${(store.overview.awaited || []).join(", ")}`]
      : problems.length ? [isUrgent ? "unhealthy" : "suspect", plural(problems.length, "problem")]
      : !store.cluster ? ["unknown", "Asking the other hosts …"]
      : attention.some(it => it.key === "figures") ? ["unknown", "No problems found, but figures are missing"] : ["alive", "No problems found"];
    if (this.verdictStamp === sign + words) return;
    this.verdictStamp = sign + words;
    place(this.parts.verdict, [make("span", { class: `status ${sign}` }, icon(sign), words)]);
  }

  cluster() {
    const it = this.app.store.overview;
    const proxy = it.proxy || {};
    const kernel = this.app.store.local.kernel;
    const plane = { builtin: "built-in", kernel: "kernel (BPF)", haproxy: "HAProxy", envoy: "Envoy", none: "none" }[proxy.plane] || proxy.plane || "–";
    const keyCommand = this.app.store.hosts.size > 1 ? "sidecar join-token" : "sidecar invite or sidecar join";
    const stamp = JSON.stringify([it.cluster_name, it.hostname, it.agent_version, it.started, it.encrypted, proxy, keyCommand, kernel?.state]);
    if (this.clusterStamp === stamp) return;
    this.clusterStamp = stamp;
    const pairs = [
      ["Name", it.cluster_name], ["This host", it.hostname], ["Agent", `sidecar ${it.agent_version}`],
      ["Running for", moment(it.started)], ["Gossip", it.encrypted ? "encrypted" : `not encrypted; ${keyCommand} changes that`],
      ["Proxy", proxy.plane === "none" ? "none" : `${plane}${proxy.bind_ip ? ` on ${proxy.bind_ip}` : ""}`],
    ];
    place(this.parts.cluster, pairs.flatMap(([name, value]) => [make("dt", { text: name }), make("dd", {}, value)]));
  }

  numbers() {
    const { store, calls } = this.app;
    const failing = [...calls.services.values()].filter(it => it.failing || it.down).map(it => [it.name, it.down, it.recovered]);
    const stamp = `${store.revision.instances}|${store.revision.hosts}|${failing}`;
    if (this.numbersStamp === stamp) return;
    this.numbersStamp = stamp;
    const { parts } = this;
    const kinds = { healthy: 0, degraded: 0, failing: 0, down: 0 };
    let present = 0;
    for (const service of store.services.values()) {
      const kind = this.app.isDown(service.name) ? "down" : calls.isFailing(service.name) ? "failing" : KINDS[service.condition];
      if (kind || service.summary().present) present++;
      if (kind) kinds[kind]++;
    }
    const sign = (name, number, words, q) => number ? make(q ? "a" : "span", { class: `count ${name}`, href: q && `#services?q=${encodeURIComponent(q)}` }, icon(name), `${whole(number)} ${words}`) : null;
    write(parts.services, whole(present));
    parts.servicesBy.replaceChildren(...[sign("alive", kinds.healthy, "healthy"), sign("unknown", kinds.degraded, "degraded"), sign("unhealthy", kinds.failing, "failing"), sign("unhealthy", kinds.down, "down")].filter(Boolean));
    const by = store.totals();
    write(parts.instances, whole(PRESENT.reduce((sum, status) => sum + (by[status] || 0), 0)));
    parts.instancesBar.replaceChildren(bar(by));
    parts.instancesBy.replaceChildren(...PRESENT.map(status => sign(status.toLowerCase(), by[status], status.toLowerCase(), `status:${status.toLowerCase()}`)).filter(Boolean));
    const states = {};
    for (const host of store.hosts.values()) states[host.state] = (states[host.state] || 0) + 1;
    write(parts.hosts, whole(store.hosts.size));
    parts.hostsBy.replaceChildren(...["alive", "suspect", "dead", "left"].filter(state => states[state]).map(state =>
      hostState(state, states[state])));
    const silent = [...store.hosts.values()].filter(host => host.state === "suspect" || host.state === "dead").map(host => host.name);
    const more = silent.length > 3 ? ` and ${silent.length - 3} more` : "";
    write(parts.silent, silent.length ? `Not responding: ${silent.slice(0, 3).join(", ")}${more}` : "All hosts respond.");
  }

  traffic() {
    const { calls } = this.app;
    this.coverage.draw();
    if (this.beat === calls.revision) return;
    this.beat = calls.revision;
    const all = totalOf([...calls.services.values()]);
    write(this.parts.traffic, calls.isCounting() ? rate(all.per_second) : "–");
    writeErrors(this.parts.errors, all);
    this.spark.draw(all.curve, all.curve.length);
  }

  // All lines that need attention, and those that the filter finds.
  attention(terms) {
    const { store, calls, causes } = this.app;
    const stamp = `${store.revision.instances}|${store.revision.hosts}|${store.revision.routes}|${calls.revision}|${store.revision.cluster}|${store.revision.local}|${causes.revision}|${this.app.state.q}|${this.limit}`;
    if (this.attentionStamp === stamp) return this.attentionLines;
    this.attentionStamp = stamp;
    const all = this.faults([]);
    const found = terms.length ? this.faults(terms) : all;
    // A cause may cost a request, so only the visible lines get theirs.
    for (const line of found.slice(0, this.limit).filter(line => !line.words)) {
      const state = line.state && [line.state, causes.of(store.services.get(line.text))].filter(Boolean).join(": ");
      line.words = [state, line.hadErrors && failedCalls(calls.services.get(line.text), calls.period())].filter(Boolean).join("; ");
    }
    return this.attentionLines = { all, found };
  }

  faults(terms) {
    const { store, calls } = this.app;
    const lines = this.problems(terms);
    for (const host of store.hosts.values()) {
      if (host.state !== "suspect" && host.state !== "dead") continue;
      if (terms.length && !matches(hostSearch(host), terms)) continue;
      lines.push({ key: `host ${host.name}`, sign: host.state === "dead" ? "down" : "suspect", text: host.name, href: this.app.link({ tab: "hosts", q: exactly("host", host.name) }), words: host.state === "dead" ? "host is dead" : "host does not respond", weight: host.state === "dead" ? 0 : 1 });
    }
    for (const service of store.services.values()) {
      const facts = service.summary();
      const isFailing = calls.isFailing(service.name);
      const isDown = this.app.isDown(service.name);
      const isDegraded = service.condition === "degraded";
      const hadErrors = calls.services.get(service.name)?.failing;
      // A drained or unchecked instance of a service that is up is no problem, but may have been forgotten.
      const hasNote = service.condition === "up" && service.verdict.causes?.length > 0 && facts.ports.length > 0;
      const isBeingReplaced = store.cluster?.replacing?.includes(service.name);
      if (!hadErrors && (isBeingReplaced || !isDown && !isDegraded && !hasNote)) continue;
      if (terms.length && !service.list().some(it => matches(it, terms))) continue;
      const href = this.app.link({ tab: "services", q: exactly("name", service.name), gone: !facts.present, open: new Set([service.name]) });
      const state = isDown ? "service is down" : isDegraded ? "service is degraded" : hasNote ? `${facts.alive} of ${facts.present} alive` : "";
      const isUrgent = isFailing || isDown;
      const isWarning = isDegraded || hadErrors;
      lines.push({ key: `service ${service.name}`, sign: isUrgent ? "unhealthy" : isWarning ? "suspect" : "unknown", text: service.name, href, state, hadErrors, isDown, isNote: !isUrgent && !isWarning, weight: isUrgent ? 2 : isWarning ? 3 : 5 });
    }
    for (const figures of calls.services.values()) {
      if (terms.length || !figures.down || store.services.has(figures.name)) continue;
      lines.push({ sign: "unhealthy", text: figures.name, isDown: true, words: `service is down; ${failedCalls(figures, calls.period())}`, weight: 2 });
    }
    // Dead hosts have their lines already.
    const uncounted = calls.report?.hosts.filter(host => (host.missing || host.trouble) && store.hosts.get(host.name)?.state === "alive") || [];
    const gap = calls.trouble || uncounted.length && `no figures from ${uncounted.length > 3 ? plural(uncounted.length, "host") : uncounted.map(host => host.name).join(", ")}`;
    if (gap && !terms.length) lines.push({ key: "figures", sign: "unknown", text: "traffic", words: `failing calls may be unseen: ${gap}`, isNote: true, weight: 5 });
    const left = new Map();
    // The line of a service that is down has the cause.
    for (const it of store.excluded.filter(it => !this.app.isDown(it.service))) {
      if (terms.length && !matches(routeSearch({ service: it.service, port: it.service_port, mode: "", endpoints: [], excluded: [{ ...it, status: "Alive" }] }, store), terms)) continue;
      const key = `${it.service_port} ${it.service}`;
      left.set(key, { ...it, number: (left.get(key)?.number || 0) + 1 });
    }
    for (const [key, it] of left) {
      lines.push({ key: `left ${key}`, sign: "unknown", text: it.service_port ? `${it.service} :${it.service_port}` : it.service, href: this.app.link({ tab: "routes", q: exactly("name", it.service), open: new Set([String(it.service_port), `${it.service_port} ${it.service}`]) }), words: `${plural(it.number, "instance")} not routed: ${it.explanation}`, isNote: true, weight: 5 });
    }
    return lines.sort((a, b) => a.weight - b.weight || compare(a.text, b.text));
  }

  // Problems of this host and of the other members, and the agent's notes.
  problems(terms) {
    const { store } = this.app;
    const { problems = [], notes = [], replacing = [] } = store.cluster ?? {};
    const own = store.local.problems.map(problem => ({ hosts: [store.ownHost()], problem, isOwn: true }));
    // As in `sidecar status`: the line of the service says that a check fails, and a deploy stops instances on purpose.
    const checked = ({ hosts, problem }) => problem.part === "check" && problem.severity !== "failed" && store.instances.get(instanceKey(hosts[0], problem.subject));
    const all = [...own, ...problems].map(it => ({ ...it, instance: checked(it) || {} }));
    const isRedundant = ({ problem, instance }) => replacing.includes(instance.name) || instance.status === "Unhealthy" && !problem.cause;
    const lines = all.filter(it => !isRedundant(it)).map(({ hosts, problem, instance, isOwn }) => ({
      hosts,
      isNote: instance.status === "Unhealthy" && ["down", "degraded"].includes(store.services.get(instance.name).condition),
      sign: problem.severity === "failed" ? "unhealthy" : "suspect",
      text: hosts.length > 3 ? `${hosts[0]} and ${whole(hosts.length - 1)} more` : hosts.join(", ") || problem.part,
      words: [store.withNames(problem.what), problem.cause].filter(Boolean).join(": ") + (problem.remedy ? ` → ${problem.remedy}` : ""),
      command: problem.command,
      // Failures of hosts come before the outages that they may cause.
      weight: problem.severity === "failed" ? (isOwn ? -1 : 1.5) : isOwn ? 4 : 4.5,
    }));
    lines.push(...notes.map(words => ({ hosts: [], sign: "unknown", text: "note", words, isNote: true, weight: 6 })));
    return lines.filter(it => matches(textSearch(it.words, it.hosts), terms));
  }

  // The sources and listeners of this host. Those with an error are problems.
  sources() {
    const { sources, listeners } = this.app.store.local;
    const lines = [];
    const add = (sign, text, words) => lines.push({ sign, text, words });
    for (const [name, source] of Object.entries(sources)) {
      const instances = plural(source.instances, "instance");
      if (source.held_until) add("suspect", name, `${instances} kept until ${when(source.held_until)}`);
      else if (!source.trouble) add(source.state === "following" ? "alive" : "suspect", name, `${SOURCE_STATES[source.state] || source.state}, ${instances}`);
    }
    for (const [name, listener] of Object.entries(listeners)) {
      if (!listener.trouble) add("alive", `listener ${name}`, `${plural(listener.delivered, "event")} delivered to ${listener.url}`);
    }
    return lines;
  }

  lines(root, lines, otherwise) {
    const stamp = JSON.stringify([lines, otherwise]);
    if (root.stamp === stamp) return;
    root.stamp = stamp;
    const shown = lines.map(it => make("li", {}, icon(it.sign, it.sign),
      it.href ? make("a", { href: it.href, text: it.text }) : make("b", { text: it.text }), make("span", { class: "words" }, it.words, ...(it.command ? [" ", make("code", { class: "remedy", text: it.command })] : []))));
    place(root, otherwise ? [make("li", { class: "faint", text: otherwise })] : shown);
  }

  changes(terms) {
    const { store, state, selection } = this.app;
    const stamp = `${store.revision.changes}|${state.q}|${Math.floor(agentNow() / 5000)}`;
    if (this.changesStamp === stamp) return;
    this.changesStamp = stamp;
    const found = selection.changes();
    const shown = this.plot.draw(found, agentNow(), PLOT_MS);
    write(this.parts.changesSum, found.length ? `${plural(shown, "change")} in the last 10 min` : terms.length ? "No change matches." : "No changes since this agent started.");
    this.parts.changesHeads.hidden = !found.length;
    drawChanges(this.rows, this.parts.changes, found, CHANGES, this.app);
  }
}

// The sum of the figures of all services. The share of errors is that of the services whose errors are seen.
function totalOf(services) {
  const sum = (list, value) => list.reduce((total, service) => total + value(service), 0);
  const judged = services.filter(service => service.error_share !== null);
  const total = sum(judged, service => service.total);
  return {
    per_second: sum(services, service => service.per_second),
    failing: services.some(service => service.failing),
    error_share: total ? Math.min(1, sum(judged, service => service.errors) / total) : null,
    unseen_errors: [...new Set(services.flatMap(service => service.unseen_errors || []))],
    curve: (services[0]?.curve || []).map((_, step) => sum(services, service => service.curve[step])),
  };
}

// A sentence about failing calls. It names the hosts of the failing instances if other instances work.
function failedCalls(figures, period) {
  const instances = figures.instances || [];
  const hosts = [...new Set(instances.filter(instance => instance.failing).map(instance => instance.host))];
  const isLocal = hosts.length > 0 && hosts.length <= 3 && instances.some(instance => !instance.failing);
  const waiting = figures.waiting ? `; ${plural(figures.waiting, "request")} without a response for over 1 s` : "";
  return `${errorText(figures)} of its calls failed in ${period}${isLocal ? `, at ${hosts.join(", ")}` : ""}${latestCalls(figures)}${waiting}`;
}

// What the last 10 s add to the sentence about a longer period.
function latestCalls({ recovered, failing_from, error_share, latest_error_share }) {
  if (recovered) return ", but none in the last 10 s";
  if (failing_from) return `; those of the clients on ${failing_from.slice(0, 3).join(", ")}${failing_from.length > 3 ? " and more" : ""} fail now`;
  return latest_error_share > 2 * error_share ? `, and ${Math.round(100 * latest_error_share)}% in the last 10 s` : "";
}
