// The section Map: the callers of all services, as a graph and as a table.

import { $, make, place, plural, svg, whole, write } from "./dom.js";
import { CallTable, Coverage, KINDS } from "./figures.js";
import { exactly, lineFilter } from "./filter.js";
import { Graph } from "./graph.js";

// A graph up to this size is drawn completely. Of a larger one, a smaller part is easier to read.
const WHOLE = { nodes: 80, lines: 200 };
const PART = { nodes: 50, lines: 60 };
// A line must be this much busier than a drawn one to replace it.
const ADVANTAGE = 1.5;

export class MapView {
  drawn = new Set();

  constructor(root, app) {
    this.app = app;
    this.coverage = new Coverage(app);
    this.graph = new Graph(app);
    this.table = new CallTable(app, true);
    this.summary = make("p", { class: "faint" });
    this.selected = make("p", { class: "selected" });
    this.note = make("p", { class: "empty" });
    this.frame = make("div", { class: "graph card" }, this.graph.element);
    this.content = make("div", {}, legend(), this.frame,
      make("div", { class: "view-head" }, make("h2", { text: "Calls" })), make("div", { class: "card padded" }, this.table.element));
    root.append(make("div", { class: "view-head" }, make("h2", { text: "Map" }), this.selected, this.summary, this.coverage.windows),
      this.coverage.element, this.note, this.content);
    addEventListener("resize", () => app.dirty());
  }

  draw() {
    const { calls, lastHour, state, store, feed } = this.app;
    // Clients of a service that is down may wait or give up, and are not counted then.
    lastHour.want([...store.services.values()].some(service => service.isDown()) && feed.phase !== "locked" ? "1h" : "");
    this.coverage.draw();
    this.drawSelected();
    const scope = JSON.stringify([state.q, state.node, calls.report?.window_seconds]);
    const stamp = `${scope}|${calls.revision}|${lastHour.revision}|${store.revision.instances}|${this.app.mapLink("")}|${innerWidth}`;
    const isFiltered = Boolean(state.q.trim());
    if (this.stamp !== stamp) this.drawLines(scope, isFiltered);
    this.stamp = stamp;
    this.app.tell(isFiltered && calls.report ? `${plural(this.found, "dependency", "dependencies")} found` : "");
  }

  // The lines of the window, and those of the last hour to the services that are down. Their ends have a project, or "".
  allLines() {
    const { calls, lastHour, store } = this.app;
    const lines = new Map(calls.lines.map(line => [line.key, line]));
    for (const line of calls.report ? lastHour.lines : []) {
      if (lines.has(line.key) || !store.services.get(line.to.name)?.isDown()) continue;
      lines.set(line.key, { ...line, rate: 0, open: 0, error_share: null, isIdle: true, isFormer: true, failing: true });
    }
    const placed = node => ({ ...node, project: node.kind === "service" && store.services.get(node.name)?.summary().project || "" });
    return [...lines.values()].map(line => ({ ...line, from: placed(line.from), to: placed(line.to) }));
  }

  drawLines(scope, isFiltered) {
    const { calls, state, store } = this.app;
    const all = this.allLines();
    const near = state.node ? all.filter(line => line.from.key === state.node || line.to.key === state.node) : all;
    const lines = isFiltered ? near.filter(lineFilter(store, state.q)) : near;
    this.found = lines.length;
    this.content.hidden = !lines.length;
    this.note.hidden = lines.length > 0 || !calls.isCounting();
    if (!lines.length) {
      write(this.summary, "");
      if (calls.report) write(this.note, near.length ? `No caller or service matches “${state.q.trim()}”.` : calls.noCalls());
      return;
    }
    this.drawn = busiest(lines, this.scope === scope ? this.drawn : new Set());
    this.scope = scope;
    const shown = lines.filter(line => this.drawn.has(line.key));
    this.graph.draw(shown, scope, this.frame.clientWidth);
    this.table.draw([...shown, ...lines.filter(line => !this.drawn.has(line.key))]);
    write(this.summary, shown.length < lines.length
      ? `The busiest ${shown.length} of ${whole(lines.length)} dependencies. Select a node or use the filter to see others.`
      : plural(lines.length, "dependency", "dependencies"));
  }

  drawSelected() {
    const { node, window } = this.app.state;
    if (this.node === node && this.window === window) return;
    // The selected node may have been far down in a large graph.
    if (this.node !== node) scrollTo(0, 0);
    Object.assign(this, { node, window });
    this.selected.hidden = !node;
    const [, kind, name] = /^(?:(\w+):)?(.*)$/s.exec(node);
    const isService = kind === "service";
    const href = this.app.link(isService ? { tab: "services", q: exactly("name", name), open: new Set([name]) } : { tab: "hosts", q: kind === "guest" ? "" : exactly("host", name) });
    const showAll = () => {
      this.app.go({ node: "" });
      $("main").focus({ preventScroll: true });
    };
    place(this.selected, [make("span", {}, isService ? "Callers and callees of " : `Calls of ${kind === "unknown" ? `${KINDS.unknown} on` : kind === "guest" ? "guest" : "host"} `,
      make("a", { href, text: name })), make("button", { type: "button", class: "chip", text: "Show all", click: showAll })]);
  }
}

// Keys of the lines to draw, those with failing calls first. `drawn` has those of the previous drawing.
function busiest(lines, drawn) {
  const ends = line => [line.from.key, line.to.key];
  if (lines.length <= WHOLE.lines && new Set(lines.flatMap(ends)).size <= WHOLE.nodes) return new Set(lines.map(line => line.key));
  const ranked = lines.map(line => ({ line, weight: line.rate * (drawn.has(line.key) ? ADVANTAGE : 1) }));
  const chosen = new Set(), nodes = new Set();
  for (const { line } of ranked.sort((a, b) => b.line.failing - a.line.failing || b.weight - a.weight || b.line.open - a.line.open)) {
    for (const key of ends(line)) nodes.add(key);
    if (chosen.size === PART.lines || nodes.size > PART.nodes) break;
    chosen.add(line.key);
  }
  return chosen;
}

function legend() {
  const entry = (sample, text) => make("li", {}, svg("svg", { width: 26, height: 14, "aria-hidden": "true" }, sample), text);
  const node = (kind, text) => entry(svg("g", { "data-kind": kind }, svg("rect", { x: 1, y: 1, width: 24, height: 12, rx: kind === "service" ? 2 : 6 })), text);
  const line = (kind, text) => entry(svg("g", { class: `call ${kind}` }, svg("path", { class: "stroke", d: "M0 7H26", "stroke-width": 2 })), text);
  return make("ul", { class: "legend" }, node("service", "service"), node("host", "other programs of a host"), node("guest", "guest"),
    node("unknown", "unknown clients of a host"), line("", "calls per second"), line("unhealthy", "with errors"), line("idle", "idle connections, or earlier calls"));
}
