// The section Routes: the endpoints of each service port, the instances that are left out, and the traffic of this
// host's data plane.

import { Keyed, attribute, figure, icon, lasting, make, place, plural, write } from "./dom.js";
import { sparkline } from "./charts.js";
import { FoldList } from "./foldlist.js";
import { shortName } from "./store.js";
import { destination } from "./traffic.js";

const COLUMNS = ["Address", "Host", "Instance", "Weight", "Rate", "Latency", "In flight", "Failed", "Last 2 minutes"];
const HEADS = [["", "Service"], ["of-port", "Port"], ["of-mode", "Mode"], ["of-endpoints", "Endpoints"], ["of-left", "Left out"],
  ["of-rate", "Rate"], ["of-latency", "Latency"], ["of-flight", "In flight"], ["of-spark", "Last 2 minutes"]];

const PLANES = { builtin: "Built-in proxy", kernel: "Kernel data plane", haproxy: "HAProxy", envoy: "Envoy" };

export class RoutesView {
  constructor(root, app) {
    this.app = app;
    this.summary = make("p", { class: "faint" });
    this.note = make("p", { class: "empty" });
    this.folds = new FoldList("route", {
      columns: HEADS,
      head: (fold, item) => this.head(fold, item),
      inside: (fold, item) => this.inside(fold, item),
      live: (fold, item) => this.live(fold, item),
      toggle: (item, open) => app.open(item.key, open),
    });
    root.append(make("div", { class: "view-head" }, make("h2", { text: "Routes" }), this.summary), this.folds.element, this.note);
  }

  draw() {
    const { store, state, traffic, selection } = this.app;
    const isFiltered = Boolean(state.q.trim());
    const plane = store.overview?.proxy || {};
    const address = plane.bind_ip || store.bindIp || "–";
    // The bind address refuses the ports of projects, so with these it belongs to the heading of the others.
    const hasNamed = selection.allRoutes().some(item => item.isNamed);
    const items = [...Map.groupBy(selection.routes(), item => item.project).values()].flat();
    for (const item of items) {
      item.inside = selection.routesStamp();
      item.group = item.isNamed ? `Project ${item.project}: by name, from its containers` : hasNamed && (plane.plane === "none" ? "Service ports" : `Service ports at ${address}`);
    }
    this.folds.draw(items, item => state.open.has(item.key));
    const words = [plane.plane !== "none" ? `${PLANES[plane.plane] || plane.plane || "…"} ${hasNamed ? "of this host" : `at ${address}`}`
      : hasNamed ? "This host serves no service ports" : "This host runs no proxy."];
    if (traffic.all.length) words.push(`${figure(traffic.all.rate)} per second`, `${traffic.all.inFlight} in flight`);
    if (traffic.trouble) words.push(`no traffic figures: ${traffic.trouble}`);
    if (Number.isFinite(traffic.all.latency)) words.push(`${lasting(traffic.all.latency)} on average`);
    write(this.summary, words.join(" · "));
    write(this.note, items.length ? "" : isFiltered ? "No route matches." : "No service has a service port.");
    this.note.hidden = items.length > 0;
    if (this.beaten !== traffic.revision) this.folds.beat();
    this.beaten = traffic.revision;
    this.app.tell(isFiltered ? `${plural(items.length, "route")} found` : "");
  }

  head(fold, item) {
    if (!fold.parts) {
      const cells = HEADS.slice(1).map(([name, label]) => [name.slice("of-".length), make("span", { class: name, "data-label": label })]);
      fold.parts = Object.fromEntries(cells);
      fold.spark = sparkline();
      fold.parts.spark.append(fold.spark.element);
      fold.cells.append(...Object.values(fold.parts));
    }
    const { parts } = fold;
    const plane = item.isOwner ? this.app.store.planePorts.get(item.port) : null;
    write(parts.port, item.port ? `${item.isNamed ? shortName(item.service, item.project) : ""}:${parseInt(item.port)}` : "no port");
    attribute(parts.port, "title", parts.port.textContent);
    write(parts.mode, item.mode);
    const number = item.endpoints.length;
    const isDown = !number && !item.excluded.some(it => it.status === "Alive");
    parts.endpoints.replaceChildren(...number ? [plural(number, "endpoint")]
      : [make("span", { class: "status unhealthy" }, icon("unhealthy"), isDown ? "down" : "not routed")]);
    parts.left.replaceChildren(...item.excluded.length ? [make("span", { class: "why" }, icon("suspect"), plural(item.excluded.length, "instance"))] : ["–"]);
    fold.element.classList.toggle("failing", !number || plane?.listening === false && Boolean(plane.trouble));
  }

  live(fold, item) {
    const { parts } = fold;
    const port = item.isOwner || item.isNamed ? this.app.traffic.port(item.key) : null;
    if (fold.beat === this.app.traffic.revision) return;
    fold.beat = this.app.traffic.revision;
    const unit = port && !port.requests && item.mode === "tcp" ? " conn/s" : "/s";
    write(parts.rate, Number.isFinite(port?.series.rate) ? `${figure(port.series.rate)}${unit}` : "–");
    write(parts.latency, lasting(port?.series.latency));
    write(parts.flight, Number.isFinite(port?.series.inFlight) ? String(port.series.inFlight) : "–");
    fold.spark.draw(port ? port.series.values() : []);
    if (!fold.open || !fold.inner?.rows) return;
    for (const row of fold.inner.rows.nodes.values()) this.figures(row, item.key);
  }

  inside(fold, item) {
    fold.inner.rows ||= new Keyed();
    fold.inner.body ||= make("tbody", { role: "rowgroup" });
    fold.inner.table ||= make("div", { class: "table" }, make("table", { class: "endpoints", role: "table" }, make("thead", { role: "rowgroup" },
      make("tr", { role: "row" }, ...COLUMNS.map(text => make("th", { scope: "col", role: "columnheader", text })))), fold.inner.body));
    const { endpoints } = item;
    fold.inner.rows.draw(fold.inner.body, endpoints, it => `${destination(it)} ${it.hostname}/${it.id}`, it => this.row(it), (row, it) => {
      write(row.parts.id, this.app.store.label(it.id));
      write(row.parts.weight, String(it.weight));
      this.figures(row, item.key);
    });
    const parts = endpoints.length ? [fold.inner.table] : [make("p", { class: "why" }, icon("unhealthy"), item.isOwner || item.isNamed ? "No endpoint: requests to this port fail." : "No endpoint: another service owns this port.")];
    const plane = item.isOwner ? this.app.store.planePorts.get(item.port) : null;
    if (plane?.trouble) parts.unshift(make("p", { class: "why" }, icon("suspect"), `The proxy cannot listen on this port: ${plane.trouble}`));
    if (item.excluded.length) {
      const rows = item.excluded.slice(0, 200).map(it => make("tr", { role: "row" },
        make("td", { role: "cell", "data-label": "Service", text: it.service }), make("td", { role: "cell", "data-label": "Host", text: it.hostname }),
        make("td", { role: "cell", class: "mono", "data-label": "Instance", title: it.id, text: this.app.store.label(it.id) }),
        make("td", { role: "cell", "data-label": "Reason" }, make("span", { class: "why" }, icon("suspect"), it.explanation))));
      parts.push(make("h4", { text: "Left out" }), make("div", { class: "table" }, make("table", { class: "excluded", role: "table" },
        make("thead", { role: "rowgroup" }, make("tr", { role: "row" },
          ...["Service", "Host", "Instance", "Reason"].map(text => make("th", { scope: "col", role: "columnheader", text })))),
        make("tbody", { role: "rowgroup" }, ...rows))));
    }
    place(fold.body, parts);
  }

  row(it) {
    const cell = (kind, label, text) => make("td", { class: kind, role: "cell", "data-label": label, text });
    const parts = {
      address: cell("mono", "Address", destination(it)), host: cell("", "Host", it.hostname), id: cell("mono", "Instance"),
      weight: cell("number", "Weight"), rate: cell("number", "Rate"), latency: cell("number", "Latency"),
      flight: cell("number", "In flight"), failed: cell("number", "Failed"), spark: cell("of-spark", "Last 2 minutes"),
    };
    const row = make("tr", { role: "row" }, ...Object.values(parts));
    parts.id.title = it.id;
    row.spark = sparkline();
    parts.spark.append(row.spark.element);
    row.parts = parts;
    row.address = destination(it);
    return row;
  }

  figures(row, key) {
    const series = this.app.traffic.endpoint(key, row.address);
    const { parts } = row;
    write(parts.rate, Number.isFinite(series?.rate) ? `${figure(series.rate)}/s` : "–");
    write(parts.latency, lasting(series?.latency));
    write(parts.flight, Number.isFinite(series?.inFlight) ? String(series.inFlight) : "–");
    const failed = series ? String(series.failed || 0) : "–";
    if (row.avoided !== (series?.avoided || false) || row.failed !== failed) {
      row.avoided = series?.avoided || false;
      row.failed = failed;
      parts.failed.replaceChildren(failed, row.avoided ? make("span", { class: "why" }, icon("suspect"), "avoided") : "");
    }
    row.spark.draw(series ? series.values() : []);
  }
}
