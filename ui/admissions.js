// The guests, invitations and expulsions of the cluster, below the hosts.

import { icon, make, moment, place, when } from "./dom.js";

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
  // The hosts at which each guest is connected, by its name.
  entrances = new Map();

  constructor(app) {
    this.app = app;
    const named = host => `${host.name} (${shortFingerprint(host.fingerprint)})`;
    this.lists = {
      guests: new Listing("Guests", ["Guest", "State", "Services", "Until", "By", "Fingerprint"], guest => [
        guest.name, this.stateOf(guest), guest.only.join(", ") || "all", when(guest.until), guest.by, shortFingerprint(guest.fingerprint)]),
      invitations: new Listing("Invitations", ["By", "Made", "Until", "State", "Used", "Admitted"], invitation => [
        invitation.by, moment(invitation.at), when(invitation.until), invitation.state,
        `${invitation.admitted.length} of ${invitation.uses}`, invitation.admitted.map(named).join(", ") || "–"]),
      expulsions: new Listing("Expelled hosts", ["Host", "Fingerprint", "By", "When"], expulsion => [
        expulsion.name, expulsion.fingerprints.map(shortFingerprint).join(", ") || "–", expulsion.by, moment(expulsion.at)]),
    };
    this.element = make("div", { class: "admissions" }, ...Object.values(this.lists).map(list => list.element));
  }

  draw() {
    const { store, calls } = this.app;
    this.entrances = new Map();
    for (const { name, guests = [] } of calls.report?.hosts || []) {
      for (const guest of guests) this.entrances.set(guest, [...this.entrances.get(guest) || [], name]);
    }
    const stamp = JSON.stringify([store.revision.admissions, ...this.entrances]);
    if (this.stamp === stamp) return;
    this.stamp = stamp;
    for (const [key, list] of Object.entries(this.lists)) list.draw(store.admissions[key]);
  }

  stateOf({ name, state }) {
    const hosts = state === "valid" && this.entrances.get(name);
    return hosts ? make("span", { class: "status alive" }, icon("alive"), `connected to ${hosts.join(", ")}`)
      : make("span", { class: "faint" }, icon(state === "valid" ? "unknown" : "gone"), state === "valid" ? "invited" : state);
  }
}
