// A long list of rows that can be opened. The browser does not render rows outside the window (`content-visibility`).
// Likewise, a row is filled when it comes near the window, and its details when it is opened.

import { attribute, icon, make, place, write } from "./dom.js";

export class FoldList {
  folds = new Map();

  // `columns` has the class and the heading of each column; the first is that of the label.
  // `head(fold, item)` updates the cells of a row, `inside(fold, item)` its details. `live(fold, item)` is optional and
  // updates traffic figures of rows near the window. With `sort(name)`, the headings are buttons.
  constructor(kind, { columns, head, inside, live, toggle, sort }) {
    this.headings = new Map(columns.map(([name, text]) => [name, make("span", { class: name, role: "columnheader" },
      sort ? make("button", { type: "button", class: "sorter", text, click: () => sort(name) }) : text)]));
    const [label, ...others] = this.headings.values();
    this.heads = make("div", { class: `heads ${kind}${sort ? " sortable" : ""}`, role: "row" }, label, make("div", { class: "cells" }, ...others));
    this.root = make("div", { class: "list" });
    this.element = make("div", { role: "table", "aria-label": `${kind}s` }, this.heads, this.root);
    this.kind = kind;
    this.fill = { head, inside, live };
    this.toggle = toggle;
    this.sight = new IntersectionObserver(entries => {
      for (const entry of entries) {
        const fold = this.folds.get(entry.target.dataset.key);
        if (!fold || fold.element !== entry.target) continue;
        fold.near = entry.isIntersecting;
        if (fold.near) this.update(fold);
      }
    }, { rootMargin: "300px" });
  }

  // Shows these items, each `{key, label, head, inside}`. A row is redrawn when its text `head` differs, its details
  // when `inside` differs. An optional `group` is a heading above the first of consecutive items that have it.
  draw(items, open) {
    this.element.hidden = !items.length;
    const nodes = [];
    const seen = new Set();
    let group;
    for (const item of items) {
      seen.add(item.key);
      let fold = this.folds.get(item.key);
      if (!fold) {
        fold = this.create(item);
        this.folds.set(item.key, fold);
      }
      fold.item = item;
      fold.open = open(item);
      if (fold.near || fold.open || fold.shown) this.update(fold);
      if (item.group && item.group !== group) nodes.push(this.groupHeading(fold, item.group));
      group = item.group;
      nodes.push(fold.element);
    }
    for (const [key, fold] of this.folds) {
      // Keep rows that the filter hides: the next key may show them again.
      if (seen.has(key) || this.folds.size <= 2 * items.length + 4000) continue;
      this.sight.unobserve(fold.element);
      this.folds.delete(key);
    }
    place(this.root, nodes);
  }

  // `isPaused` says that the rows are out of order for the moment.
  markSorted(column, isDescending, isPaused) {
    this.heads.classList.toggle("paused", isPaused);
    for (const [name, heading] of this.headings) attribute(heading, "aria-sort", name !== column ? "none" : isDescending ? "descending" : "ascending");
  }

  groupHeading(fold, text) {
    fold.heading ||= make("div", { class: "group", role: "row" }, make("span", { role: "rowheader" }));
    write(fold.heading.firstChild, text);
    return fold.heading;
  }

  create(item) {
    const button = make("button", { type: "button", class: "opener", "aria-expanded": "false", text: item.label });
    const chevron = icon("chevron", "chevron");
    const cells = make("div", { class: "cells" });
    const head = make("div", { class: "head", role: "row" }, make("div", { role: "rowheader" }, make("h3", {}, chevron, button)), cells);
    const element = make("section", { class: `fold ${this.kind}`, role: "rowgroup", "data-key": item.key }, head);
    const fold = { element, button, cells, near: false, shown: false, open: false, item, drawn: {}, parts: null, body: null };
    button.addEventListener("click", () => this.toggle(fold.item, !fold.open));
    this.sight.observe(element);
    return fold;
  }

  update(fold) {
    const { item, drawn } = fold;
    if (drawn.head !== item.head) {
      drawn.head = item.head;
      write(fold.button, item.label);
      this.fill.head(fold, item);
      for (const cell of fold.cells.children) attribute(cell, "role", "cell");
    }
    if (fold.open !== fold.shown) {
      fold.shown = fold.open;
      fold.element.classList.toggle("open", fold.open);
      fold.button.setAttribute("aria-expanded", String(fold.open));
      if (!fold.open) {
        fold.body?.parentNode.remove();
        fold.body = null;
        drawn.inside = null;
      }
    }
    if (fold.open) {
      if (!fold.body) {
        fold.body = make("div", { class: "inside", role: "cell", "aria-colspan": this.headings.size });
        fold.element.append(make("div", { role: "row" }, fold.body));
        fold.inner = {};
      }
      if (drawn.inside !== item.inside) {
        drawn.inside = item.inside;
        this.fill.inside(fold, item);
      }
    }
    if (fold.near || fold.open) this.fill.live?.(fold, item);
  }

  // Updates the traffic figures.
  beat() {
    if (!this.fill.live) return;
    for (const fold of this.folds.values()) if (fold.near && fold.drawn.head) this.fill.live(fold, fold.item);
  }
}
