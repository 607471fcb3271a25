// The guests, invitations and expulsions of the cluster, below the hosts. They are loaded while that section is open.

import { make, moment, place, when } from "./dom.js";
import { ask } from "./feed.js";

const REFRESH_MS = 5000;
const ROWS = 100;

// The beginning of a fingerprint, as commands print it.
export function shortFingerprint(text) {
  return text.slice(0, 12);
}

class Listing {
  constructor(title, columns, cells) {
    this.columns = columns;
    this.cells = cells;
    this.body = make("tbody", { role: "rowgroup" });
    const heads = columns.map(text => make("th", { scope: "col", role: "columnheader", text }));
    const table = make("table", { class: "hosts", role: "table" }, make("thead", { role: "rowgroup" }, make("tr", { role: "row" }, ...heads)), this.body);
    this.element = make("div", {}, make("div", { class: "view-head" }, make("h2", { text: title })), make("div", { class: "table card" }, table));
    this.element.hidden = true;
  }

  draw(entries = []) {
    const cell = (content, index) => make("td", { role: "cell", "data-label": this.columns[index] }, content);
    place(this.body, entries.slice(-ROWS).reverse().map(entry => make("tr", { role: "row" }, ...this.cells(entry).map(cell))));
    this.element.hidden = !entries.length;
  }
}

export class AdmissionsView {
  shown = "";

  constructor() {
    const named = host => `${host.name} (${shortFingerprint(host.fingerprint)})`;
    this.lists = {
      guests: new Listing("Guests", ["Guest", "Services", "Until", "State", "By", "Fingerprint"], guest => [
        guest.name, guest.only.join(", ") || "all", when(guest.until), guest.state, guest.by, shortFingerprint(guest.fingerprint)]),
      invitations: new Listing("Invitations", ["By", "Made", "Until", "State", "Used", "Admitted"], invitation => [
        invitation.by, moment(invitation.at), when(invitation.until), invitation.state,
        `${invitation.admitted.length} of ${invitation.uses}`, invitation.admitted.map(named).join(", ") || "–"]),
      expulsions: new Listing("Expelled hosts", ["Host", "Fingerprint", "By", "When"], expulsion => [
        expulsion.name, expulsion.fingerprints.map(shortFingerprint).join(", ") || "–", expulsion.by, moment(expulsion.at)]),
    };
    this.element = make("div", { class: "admissions" }, ...Object.values(this.lists).map(list => list.element));
    // Loads as soon as the section becomes visible, and then periodically.
    new ResizeObserver(() => this.load()).observe(this.element);
    setInterval(() => this.load(), REFRESH_MS);
  }

  async load() {
    if (document.hidden || !this.element.offsetParent) return;
    try {
      const admissions = await ask("/api/v2/admissions");
      const text = JSON.stringify(admissions);
      if (text === this.shown) return;
      this.shown = text;
      for (const [key, list] of Object.entries(this.lists)) list.draw(admissions[key]);
    } catch {
      // The page reports a lost agent elsewhere, and the lists stay as they are.
    }
  }
}
