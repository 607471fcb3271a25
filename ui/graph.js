// The drawing of the map in SVG. Figures change in place; nodes move only when a new line appears.

import { Keyed, attribute, lasting, plural, svg, whole, write } from "./dom.js";
import { KINDS, errorLevel, errorText, rate } from "./figures.js";
import { layOut } from "./layout.js";
import { shortName } from "./store.js";

const MARGIN = 22;
// Room between the box of a project and its outer nodes.
const PADDING = 8;
const NODE_WIDTH_MIN = 104;
const NAME_WIDTH_MAX = 160;
// Between two columns, a line has a curve and then a straight part with its label.
const CURVE_WIDTH_MIN = 48;
const CURVE_WIDTH_MAX = 300;
const LABEL_WIDTH = 84;
const ARROW = 7;
// A wide drawing shrinks to this scale; beyond that it scrolls.
const SCALE_MIN = 0.78;
// A line without calls keeps its place for this time, so that rare calls do not move the nodes again and again.
const RESERVED_MS = 120_000;
const RESERVED_MAX = 40;
const DESCRIPTIONS = {
  host: "programs of this host outside containers of services", guest: "a guest of the cluster", unknown: "unknown clients on this host",
};

export class Graph {
  nodes = new Keyed();
  paths = new Keyed();
  projects = new Keyed();
  // The lines of the layout by key, each with the time at which it was last shown.
  placed = new Map();
  layout = null;
  ruler = document.createElement("canvas").getContext("2d");

  constructor(app) {
    this.app = app;
    this.projectGroup = svg("g");
    this.lineGroup = svg("g", { "aria-hidden": "true" });
    this.nodeGroup = svg("g");
    this.element = svg("svg", { role: "group", "aria-label": "Callers and services. The table below lists the calls." }, this.projectGroup, this.lineGroup, this.nodeGroup);
    this.ruler.font = `600 12.5px ${getComputedStyle(document.body).fontFamily}`;
    for (const name of ["pointerover", "focusin"]) document.addEventListener(name, event => this.highlight(event.target.closest?.(".node")?.dataset.node));
  }

  // Another `scope` begins a new layout. `room` is the available width.
  draw(lines, scope, room) {
    this.arrange(lines, scope);
    const nodes = new Map(lines.flatMap(({ from, to }) => [[from.key, from], [to.key, to]]));
    if (this.measured !== this.layout || this.room !== room) this.measure(room);
    // The order of elements is the order of the keyboard. It is by name, since an element that moves loses the focus.
    this.nodes.draw(this.nodeGroup, [...nodes.values()].sort((a, b) => a.key < b.key ? -1 : 1), node => node.key,
      node => this.createNode(node), (element, node) => this.updateNode(element, node));
    this.paths.draw(this.lineGroup, lines, line => line.key, createLine, (element, line) => this.updateLine(element, line));
    const projects = [...this.layout.projects].filter(([name]) => [...nodes.values()].some(node => node.project === name));
    this.projects.draw(this.projectGroup, projects, ([name]) => name, createProject, (element, [, box]) => this.updateProject(element, box));
    this.highlight(this.lit, true);
  }

  arrange(lines, scope) {
    if (this.scope !== scope) {
      this.scope = scope;
      this.placed.clear();
      this.layout = null;
    }
    const now = performance.now();
    // The catalog may name the project of a node later than the traffic names the node.
    const isPlaced = ({ key, from, to }) => this.placed.has(key) && [from, to].every(node => this.layout.boxes.get(node.key).project === node.project);
    const hasNew = !this.layout || !lines.every(isPlaced);
    for (const line of lines) this.placed.set(line.key, { line, shown: now });
    if (!hasNew) return;
    const recent = [...this.placed].filter(([, { shown }]) => now - shown < RESERVED_MS).sort(([, a], [, b]) => b.shown - a.shown);
    this.placed = new Map(recent.slice(0, lines.length + RESERVED_MAX));
    this.layout = layOut([...this.placed.values()].map(({ line }) => line), this.layout);
  }

  // Sets the position and width of each column, and the size of the drawing.
  measure(room) {
    const { layout } = this;
    this.measured = layout;
    this.room = room;
    const widths = Array(layout.columns).fill(NODE_WIDTH_MIN);
    for (const { line } of this.placed.values()) {
      for (const { key, kind, name, project } of [line.from, line.to]) {
        const { column } = layout.boxes.get(key);
        const text = Math.max(Math.min(NAME_WIDTH_MAX, this.ruler.measureText(shortName(name, project)).width), kind === "unknown" ? 92 : 0);
        widths[column] = Math.max(widths[column], Math.ceil(text) + 22);
      }
    }
    const gaps = layout.columns - 1;
    const fixed = widths.reduce((sum, width) => sum + width, 2 * MARGIN + gaps * LABEL_WIDTH);
    const curve = Math.floor(Math.min(CURVE_WIDTH_MAX, Math.max(CURVE_WIDTH_MIN, (room - fixed) / Math.max(1, gaps))));
    let left = MARGIN;
    this.columns = widths.map(width => {
      const column = { left, right: left + width, width };
      left += width + curve + LABEL_WIDTH;
      return column;
    });
    const width = fixed + gaps * curve, height = layout.height + 2 * MARGIN;
    const scale = Math.min(1, Math.max(SCALE_MIN, room / width));
    attribute(this.element, "viewBox", `0 ${-MARGIN} ${width} ${height}`);
    attribute(this.element, "width", String(Math.floor(width * scale)));
    attribute(this.element, "height", String(Math.floor(height * scale)));
  }

  // Shortens a name in the middle: names often differ only at one end.
  shorten(name) {
    const letters = [...name];
    let text = name;
    for (let kept = Math.min(20, letters.length >> 1); kept > 1 && this.ruler.measureText(text).width > NAME_WIDTH_MAX; kept--) {
      text = `${letters.slice(0, kept).join("")}…${letters.slice(-kept).join("")}`;
    }
    return text;
  }

  createNode({ key, kind }) {
    const parts = {
      title: svg("title"), box: svg("rect", { rx: kind === "service" ? 5 : 18 }), name: svg("text", { class: "name", x: 11 }),
      facts: svg("text", { class: "facts", x: 11 }), sign: svg("use", { width: 12, height: 12 }),
    };
    return Object.assign(svg("a", { class: "node", "data-node": key, "data-kind": kind }, ...Object.values(parts)), { parts });
  }

  updateNode(element, { key, kind, name, project }) {
    const { calls, state, store } = this.app;
    const { parts } = element;
    const { column, top, height } = this.layout.boxes.get(key);
    const { left, width } = this.columns[column];
    const isService = kind === "service";
    const figures = isService ? calls.services.get(name) : null;
    const health = isService ? store.services.get(name)?.summary() : null;
    const isDown = isService && this.app.isDown(name);
    const isFailing = isService && calls.isFailing(name);
    const sign = isDown || isFailing ? "unhealthy" : isService && store.services.get(name)?.condition === "degraded" ? "suspect" : "";
    const facts = !isService ? KINDS[kind] || kind : isDown ? "down" : isFailing ? "calls fail"
      : figures?.total ? rate(figures.per_second, figures.unit) : figures?.open ? `${whole(figures.open)} open` : "service";
    const words = [isService ? facts : DESCRIPTIONS[kind]];
    if (figures?.total) words.push(figures.error_share === null ? "errors unknown" : `errors: ${errorText(figures)}`);
    if (Number.isFinite(figures?.p50_ms)) words.push(`median ${lasting(figures.p50_ms)}`, `99th percentile ${lasting(figures.p99_ms)}`);
    if (isService) words.push(health?.present ? `${health.alive} of ${plural(health.present, "instance")} alive` : health ? "all instances are gone" : "not in the catalog");
    write(parts.title, `${name}: ${words.join(", ")}`);
    write(parts.name, this.shorten(shortName(name, project)));
    write(parts.facts, facts);
    element.classList.toggle("failing", sign === "unhealthy");
    set(element, { transform: `translate(${left} ${top})`, href: this.app.mapLink(state.node === key ? "" : key), "aria-current": state.node === key });
    set(parts.box, { width, height });
    set(parts.name, { y: height / 2 - 2 });
    set(parts.facts, { y: height / 2 + 12 });
    set(parts.sign, { x: width - 18, y: height / 2 + 2, class: sign, href: sign && `#i-${sign}` });
  }

  updateProject(element, { first, last, top, height }) {
    const left = this.columns[first].left - PADDING, width = this.columns[last].right + PADDING - left;
    set(element, { transform: `translate(${left} ${top})` });
    set(element.firstChild, { width, height });
    write(element.lastChild, this.shorten(element.dataset.project));
  }

  updateLine(element, line) {
    const { stroke, head, label, title } = element.parts;
    if (element.columns !== this.columns) {
      element.columns = this.columns;
      const shape = line.from.key === line.to.key ? this.loop(line) : this.route(line);
      set(stroke, { d: shape.stroke });
      set(head, { d: shape.head });
      set(label, { x: shape.x, y: shape.y });
    }
    const level = errorLevel(line);
    const errors = level && !line.isFormer ? errorText(line) : "";
    const amount = line.isFormer ? "earlier" : line.isIdle ? `${whole(line.open)} open` : rate(line.rate);
    for (const name of ["suspect", "unhealthy"]) element.classList.toggle(name, name === level);
    element.classList.toggle("idle", line.isIdle);
    // One step of width for each factor of ten.
    set(stroke, { "stroke-width": Math.min(5, 1 + 0.9 * Math.log10(1 + line.rate)).toFixed(1) });
    write(label, `${this.layout.routes.get(line.key)?.isReversed ? "← " : ""}${amount}${errors && `, ${errors} err`}`);
    const figures = `${rate(line.rate, line.unit)}, errors: ${errorText(line)}, ${plural(line.open, "open connection")}`;
    write(title, `${line.from.name} → ${line.to.name}: ${line.isFormer ? "calls in the last hour, and none counted now" : figures}`);
  }

  route(line) {
    const { column, heights, isReversed } = this.layout.routes.get(line.key);
    const start = this.columns[column].right, end = this.columns[column + heights.length - 1].left;
    let stroke = `M${start + (isReversed ? ARROW : 0)} ${heights[0]}`;
    for (let step = 1; step < heights.length; step++) {
      const from = this.columns[column + step - 1].right + ARROW, { left, right } = this.columns[column + step];
      const to = left - LABEL_WIDTH, middle = (from + to) / 2;
      const stop = step < heights.length - 1 ? right : end - (isReversed ? 0 : ARROW);
      stroke += `H${from}C${middle} ${heights[step - 1]} ${middle} ${heights[step]} ${to} ${heights[step]}H${stop}`;
    }
    const head = isReversed ? `M${start} ${heights[0]}l${ARROW + 1} -4.5v9z` : `M${end} ${heights.at(-1)}l${-ARROW - 1} -4.5v9z`;
    return { stroke, head, x: end - ARROW - 3, y: heights.at(-1) - 4.5 };
  }

  loop(line) {
    const { column, top } = this.layout.boxes.get(line.to.key);
    const x = this.columns[column].right - 28;
    return { stroke: `M${x + 16} ${top}v-8a8 8 0 0 0 -16 0v2`, head: `M${x} ${top}l-4.5 ${-ARROW - 1}h9z`, x: x - 7, y: top - 5 };
  }

  // Emphasises the lines of the node under the pointer or with the focus.
  highlight(key, isForced) {
    if (this.lit === key && !isForced) return;
    this.lit = key;
    this.element.classList.toggle("tracing", this.nodes.nodes.has(key));
    for (const element of this.paths.nodes.values()) element.classList.toggle("lit", element.dataset.from === key || element.dataset.to === key);
  }
}

function createProject([name]) {
  return svg("g", { class: "project", "data-project": name }, svg("rect", { rx: 8 }), svg("text", { x: PADDING, y: 16 }));
}

function createLine({ from, to }) {
  const parts = { title: svg("title"), stroke: svg("path", { class: "stroke" }), head: svg("path", { class: "tip" }), label: svg("text") };
  return Object.assign(svg("g", { class: "call", "data-from": from.key, "data-to": to.key }, ...Object.values(parts)), { parts });
}

function set(element, attributes) {
  for (const [name, value] of Object.entries(attributes)) attribute(element, name, String(value));
}
