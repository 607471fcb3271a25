// The section Services: all services with their instances.

import { STATUSES, attribute, bar, counts, icon, make, moment, place, plural, setMoment, whole, write } from "./dom.js";
import { Explanation } from "./explanation.js";
import { parse, selectsStatus, withStatus } from "./filter.js";
import { FoldList } from "./foldlist.js";
import { ServiceHistory } from "./history.js";
import { InstanceTable } from "./instances.js";

// A filter that finds at most this many instances opens their services.
const OPENED_UP_TO = 12;
const COLUMNS = [["", "Service"], ["health", "Instances"], ["versions", "Version"], ["ports", "Service port"],
  ["mode", "Mode"], ["hosts-of", "Hosts"], ["changed", "Last change"]];

export class ServicesView {
  constructor(root, app) {
    this.app = app;
    this.chips = make("div", { class: "chips", role: "group", "aria-label": "Status" });
    this.list = make("div", { class: "list" });
    this.note = make("div", { class: "note" });
    this.explanation = new Explanation();
    this.summary = make("p", { class: "faint" });
    // Services that the user closed after the filter opened them.
    this.shut = new Set();
    this.words = "";
    root.append(make("div", { class: "view-head" }, make("h2", { text: "Services" }), this.chips, this.summary));
    this.folds = new FoldList(this.list, "service", {
      columns: COLUMNS,
      head: (fold, item) => this.head(fold, item),
      inside: (fold, item) => this.inside(fold, item),
      toggle: (item, open) => {
        if (open) this.shut.delete(item.key);
        else this.shut.add(item.key);
        app.open(item.key, open);
      },
    });
    root.append(this.folds.heads, this.list, this.note, this.explanation.element);
  }

  draw() {
    const { store, state, selection } = this.app;
    if (this.words !== state.q) {
      this.words = state.q;
      this.shut.clear();
    }
    const terms = parse(state.q);
    const found = selection.services();
    const few = terms.length > 0 && found.instances <= OPENED_UP_TO;
    const items = found.rows.map(({ service, list }) => {
      const own = list.some(it => store.owns(it));
      const key = `${service.revision}|${list.length}|${found.withGone}`;
      const inside = `${key}|${state.q}|${state.at}|${store.revision.routes}|${store.revision.hosts}|${own ? `${store.revision.local}|${this.app.busy.size}` : ""}`;
      return { key: service.name, label: service.name, service, list, head: key, inside };
    });
    this.folds.draw(items, item => state.open.has(item.key) || few && !this.shut.has(item.key));
    this.drawChips(found, terms);
    this.drawNote(found.rows.length);
    // A single word without a match may be a service that the user expects.
    const subject = /^(?:name[:=]|id[:=]|port[:=])?([^\s:=-][^\s:=]*)$/i.exec(state.q.trim())?.[1];
    if (subject && !found.rows.length && store.overview) this.explanation.draw(subject, "");
    else this.explanation.clear();
    const words = `${plural(found.rows.length, "service")}, ${plural(found.instances, "instance")}`;
    write(this.summary, found.rows.length ? words : "");
    this.app.tell(terms.length ? `${words} found` : "");
  }

  // One button for each status, with the number of services that it shows.
  drawChips(found, terms) {
    if (!this.buttons) {
      const one = status => make("button", {
        type: "button", class: `chip ${status.toLowerCase()}`,
        click: () => {
          const on = status && this.buttons.get(status).getAttribute("aria-pressed") !== "true";
          this.app.go({ q: withStatus(this.app.state.q, on ? status : "") });
        },
      }, status ? icon(status.toLowerCase()) : null, make("span", { text: status || "All" }), make("b"));
      this.buttons = new Map(["", ...STATUSES].map(status => [status, one(status)]));
      place(this.chips, [...this.buttons.values()]);
    }
    const wanted = terms.filter(selectsStatus);
    const selected = wanted.length === 1 ? STATUSES.filter(status => status.toLowerCase().startsWith(wanted[0].word)) : [];
    for (const [status, button] of this.buttons) {
      const on = status ? selected.length === 1 && selected[0] === status : !wanted.length;
      const number = status ? found.by[status] || 0 : found.all;
      attribute(button, "aria-pressed", String(on));
      attribute(button, "title", `${plural(number, "service")}${status ? ` with ${status.toLowerCase()} instances` : ""}`);
      write(button.lastChild, whole(number));
      button.hidden = (status === "Tombstone" || status === "Down") && !number && !on;
    }
  }

  drawNote(found) {
    const { store, state, feed } = this.app;
    const key = `${found}|${store.services.size}|${state.q}|${feed.phase}`;
    if (this.noted === key) return;
    this.noted = key;
    if (found) return place(this.note, []);
    if (!store.overview) return place(this.note, [make("p", { class: "empty", text: "Waiting for the agent …" })]);
    if (state.q.trim() || store.instances.size) {
      const clear = make("button", { type: "button", text: "Clear the filter", click: () => this.app.go({ q: "" }) });
      const words = state.q.trim() ? `No service matches “${state.q.trim()}”.` : "All instances are gone.";
      return place(this.note, [make("p", { class: "empty" }, words, " ", state.q.trim() ? clear : null)]);
    }
    return place(this.note, [firstSteps(store.ownHost())]);
  }

  head(fold, { service, list }) {
    const facts = service.summary();
    if (!fold.parts) {
      fold.parts = Object.fromEntries(COLUMNS.slice(1).map(([name]) => [name, make("span", { class: name })]));
      fold.cells.append(...Object.values(fold.parts));
      fold.parts.time = moment("");
      fold.parts.changed.append(fold.parts.time, " ago");
    }
    const { parts } = fold;
    const all = facts.alive === facts.present;
    const part = list.length < facts.present ? make("span", { class: "part", text: `${list.length} shown` }) : null;
    parts.health.replaceChildren(
      bar(facts.by), make("b", { class: all ? "" : facts.alive ? "some" : "none", text: `${facts.alive}/${facts.present}` }),
      " alive", ...counts({ ...facts.by, Alive: 0 }, this.app.selection.services().withGone), part || "");
    const versions = [...facts.versions.keys()];
    write(parts.versions, versions.length > 1 ? plural(versions.length, "version") : versions[0] || "–");
    attribute(parts.versions, "title", [...facts.versions].slice(0, 20).map(([it, number]) => `${it || "no version"}: ${number}`).join("\n"));
    write(parts.ports, facts.ports.length ? `:${facts.ports.slice(0, 4).join(" :")}${facts.ports.length > 4 ? " …" : ""}` : "no port");
    write(parts.mode, facts.modes.join(", ") || "–");
    write(parts["hosts-of"], plural(facts.hosts.size, "host"));
    setMoment(parts.time, facts.newest);
    fold.element.classList.toggle("failing", facts.present > 0 && !facts.alive);
  }

  inside(fold, { service, list }) {
    fold.inner.table ||= new InstanceTable(this.app);
    fold.inner.history ||= new ServiceHistory(service.name);
    const explanation = fold.inner.explanation ||= new Explanation();
    const explain = () => fold.inner.steps.open ? explanation.draw(service.name, fold.inner.revision) : explanation.clear();
    fold.inner.steps ||= make("details", { class: "reasons", toggle: explain },
      make("summary", { text: "Why it is routed or not" }), explanation.element);
    fold.inner.revision = `${service.revision}|${this.app.store.revision.routes}`;
    place(fold.body, [fold.inner.table.element, fold.inner.steps, fold.inner.history.element]);
    explain();
    fold.inner.table.draw(list);
    fold.inner.history.draw(service.revision);
  }
}

// Instructions for a cluster without services.
function firstSteps(host) {
  const code = text => make("pre", { tabindex: "0" }, make("code", { text }));
  return make("div", { class: "empty steps" },
    make("h3", { text: "No services yet" }),
    make("p", { text: `The agent on ${host} is running, but has not found any services. Start a container with labels, and it appears here within a second:` }),
    code("docker run -d -l ServiceName=web -l ServicePort_80=9500 nginx"),
    make("p", { text: "For services outside containers, set SIDECAR_DISCOVERY=static and list them in the file STATIC_CONFIG_FILE:" }),
    code('[{"Service": {"Name": "db", "Ports": [{"Port": 5432, "ServicePort": 10432}]},\n  "Check": {"Type": "Tcp", "Args": "127.0.0.1:5432"}}]'),
    make("p", {}, "The ", make("a", { href: "#overview", text: "overview" }),
      " shows the state of this host's sources."));
}

