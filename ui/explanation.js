// The agent's explanation of why a service or an instance is routed or not: the steps of `sidecar explain`.

import { Keyed, icon, make, write } from "./dom.js";
import { ask } from "./feed.js";

// An explanation costs the agent a pass over its catalog, so requests have this pause between them.
const PAUSE_MS = 500;
// Results of checks and containers that are not announced change without an event.
const REFRESH_MS = 5000;
const MARKS = { ok: ["alive", "alive"], warning: ["suspect", "unknown"], failed: ["unhealthy", "unhealthy"] };

export class Explanation {
  element = make("div", { class: "explanation" });
  wanted = null;
  hasLoaded = false;
  parts = new Keyed();
  timer = 0;
  busy = false;

  constructor(store) {
    this.store = store;
  }

  // Shows the steps for a subject, and loads them again when `stamp` changes. `title` selects one part.
  draw(subject, stamp, title = "") {
    if (this.wanted?.subject === subject && this.wanted.stamp === stamp) return;
    if (this.wanted?.subject !== subject) this.show([]);
    this.wanted = { subject, stamp, title };
    this.schedule(this.hasLoaded ? PAUSE_MS : 0);
  }

  // Stops the requests until the next `draw`.
  clear() {
    this.wanted = null;
    this.show([]);
  }

  schedule(delay) {
    const due = performance.now() + delay;
    if (this.busy || this.timer && this.due <= due) return;
    clearTimeout(this.timer);
    this.due = due;
    this.timer = setTimeout(() => this.load(), delay);
  }

  async load() {
    const { wanted } = this;
    this.timer = 0;
    if (!wanted || !this.element.isConnected) {
      this.wanted = null;
      return;
    }
    if (document.hidden || !this.element.offsetParent) return this.schedule(PAUSE_MS);
    this.busy = true;
    let shown;
    try {
      const { host, parts } = await ask(`/api/v2/explain/${encodeURIComponent(wanted.subject)}`);
      const selected = parts.filter(part => part.title === wanted.title);
      shown = (selected.length ? selected : parts).map(part => ({ ...part, verdict: `${part.routed ? "routed" : "not routed"} on ${host}` }));
    } catch (error) {
      shown = [{ title: "No explanation", verdict: error.message, steps: [] }];
    }
    this.busy = false;
    this.hasLoaded = true;
    if (this.wanted?.subject === wanted.subject) this.show(shown);
    this.schedule(this.wanted === wanted ? REFRESH_MS : PAUSE_MS);
  }

  // Ages in the texts change with each answer. Nodes are kept, since the user may be about to copy a command.
  show(parts) {
    const create = () => Object.assign(make("div", {}, make("p", { class: "verdict" }), make("ol")), { steps: new Keyed() });
    this.parts.draw(this.element, parts, part => part.title, create, (node, { title, verdict, routed, steps }) => {
      write(node.firstChild, `${this.store.withNames(title)}: ${verdict}`);
      node.firstChild.classList.toggle("why", !routed);
      node.steps.draw(node.lastChild, steps, step => `${steps.indexOf(step)}|${step.step}|${step.state}|${step.fix}`, stepOf,
        (row, { what, cause }) => write(row.lastChild.firstChild, cause ? `${what}: ${cause}` : what));
    });
  }
}

function stepOf({ step, state, fix, command }) {
  // The remedy ends with the command.
  const remedy = command && fix?.endsWith(command) ? fix.slice(0, -command.length) : fix;
  return make("li", { "data-state": state },
    make("span", { class: "faint" }, icon(...MARKS[state] || MARKS.warning), make("span", { class: "unseen", text: `${state}: ` }), step),
    make("div", {}, make("span"),
      fix ? make("div", { class: "remedy" }, `→ ${remedy}`, ...(command ? copyable(command) : [])) : null));
}

// A command and the button that copies it. The text of the first node may change.
export function copyable(command) {
  const code = make("code", { text: command });
  const copy = async () => {
    getSelection().selectAllChildren(code);
    // Browsers have `navigator.clipboard` only with HTTPS or on localhost.
    const isCopied = await navigator.clipboard?.writeText(code.textContent).then(() => true, () => false) || document.execCommand("copy");
    if (isCopied) getSelection().removeAllRanges();
    write(button, isCopied ? "Copied" : "Selected");
  };
  const button = make("button", { type: "button", class: "quiet", text: "Copy", title: "Copy the command", click: copy });
  return [code, " ", button];
}
