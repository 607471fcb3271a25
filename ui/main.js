// The page: its state, the drawing of sections, keys, and the state of the connection.

import { $, age, attribute, icon, lasting, make, place, tick, whole, write } from "./dom.js";
import * as address from "./address.js";
import { Calls } from "./calls.js";
import { Causes } from "./causes.js";
import { ChangesView } from "./changes.js";
import { drain, undrain } from "./commands.js";
import { Feed } from "./feed.js";
import { Selection } from "./filter.js";
import { HostsView } from "./hosts.js";
import { MapView } from "./map.js";
import { OverviewView } from "./overview.js";
import { RoutesView } from "./routes.js";
import { ServicesView } from "./services.js";
import { Store } from "./store.js";
import { demandToken, offerToken } from "./token.js";
import { Traffic } from "./traffic.js";

const LATE_MS = 500;
const TITLES = { overview: "Overview", services: "Services", hosts: "Hosts", routes: "Routes", changes: "Changes", map: "Map" };
const VIEWS = { overview: OverviewView, services: ServicesView, hosts: HostsView, routes: RoutesView, changes: ChangesView, map: MapView };
// Sections with the traffic of the cluster.
const WITH_CALLS = ["overview", "services", "map"];
const LAST_HOUR_PAUSES = 5;
const THEMES = ["auto", "light", "dark"];
// Delay from typing to the update of the URL: browsers limit the number of updates.
const ADDRESS_AFTER_MS = 250;

class App {
  store = new Store();
  traffic = new Traffic();
  feed = new Feed(this.store, this.traffic, () => this.dirty(), () => demandToken(this.feed));
  calls = new Calls(() => this.dirty());
  // For the former callers of services that are down, which seldom change.
  lastHour = new Calls(() => this.dirty(), "", () => LAST_HOUR_PAUSES);
  // The figures of each open service, by name.
  callsTo = new Map();
  causes = new Causes(() => this.dirty());
  state = address.read();
  selection = new Selection(this.store, () => this.state);
  views = {};
  // Keys of the instances with a running command.
  busy = new Set();
  frame = 0;
  late = 0;
  typing = 0;

  start() {
    this.tabs();
    this.theme();
    this.keys();
    $("filter").value = this.state.q;
    $("gone").checked = this.state.gone;
    $("filter").addEventListener("input", () => this.type());
    $("gone").addEventListener("change", () => this.go({ gone: $("gone").checked }));
    $("sign-in").addEventListener("click", () => offerToken(this.feed));
    $("search").addEventListener("submit", event => event.preventDefault());
    addEventListener("popstate", () => this.came());
    addEventListener("hashchange", () => this.came());
    document.addEventListener("visibilitychange", () => this.allCalls().forEach(calls => calls.schedule()));
    setInterval(() => this.second(), 1000);
    this.feed.start();
    this.dirty();
  }

  // Draws all changes in the next frame, or after a short time if a busy machine skips frames.
  dirty() {
    if (this.frame) return;
    const draw = () => {
      cancelAnimationFrame(this.frame);
      clearTimeout(this.late);
      this.frame = 0;
      this.draw();
    };
    this.frame = requestAnimationFrame(draw);
    this.late = setTimeout(() => { if (!document.hidden) draw(); }, LATE_MS);
  }

  draw() {
    const { tab } = this.state;
    for (const name of address.TABS) $(name).hidden = name !== tab;
    // The figures also name the guests that are connected.
    const hasGuests = tab === "hosts" && this.store.admissions.guests.some(guest => guest.state === "valid");
    this.calls.want((WITH_CALLS.includes(tab) || hasGuests) && this.feed.phase !== "locked" ? this.state.window : "");
    if (tab !== "services") this.wantCallsTo([]);
    if (tab !== "map") this.lastHour.want("");
    this.views[tab] ||= new VIEWS[tab]($(tab), this);
    this.views[tab].draw();
    if (this.shown && this.shown !== tab) scrollTo(0, 0);
    this.shown = tab;
    this.header();
    this.banners();
  }

  // Loads the figures by instance of these services, and of no others.
  wantCallsTo(names) {
    const create = name => new Calls(() => this.dirty(), name, () => this.callsTo.size);
    const wanted = new Map(names.map(name => [name, this.callsTo.get(name) || create(name)]));
    for (const [name, calls] of this.callsTo) if (!wanted.has(name)) calls.want("");
    this.callsTo = wanted;
    for (const calls of wanted.values()) calls.want(this.state.window);
  }

  // Whether a service is down. Only the traffic tells that of a stopped service whose callers fail.
  isDown(name) {
    return Boolean(this.store.services.get(name)?.isDown() || this.calls.services.get(name)?.down);
  }

  allCalls() {
    return [this.calls, this.lastHour, ...this.callsTo.values()];
  }

  // Changes the state of the page. `step` adds an entry to the browser's history.
  go(patch, step = true) {
    clearTimeout(this.typing);
    this.typing = 0;
    Object.assign(this.state, patch);
    address.write(this.state, step);
    this.follow();
  }

  // The URL of another state, for links.
  link(patch) {
    return address.text({ tab: "overview", q: "", gone: false, open: new Set(), at: "", range: "", window: this.state.window, ...patch });
  }

  // The URL of the map with this node selected. Links within the map keep its filter.
  mapLink(node) {
    const { tab, q, gone, sort } = this.state;
    return this.link({ tab: "map", q: tab === "map" ? q : "", gone, sort, node });
  }

  open(key, open) {
    const all = new Set(this.state.open);
    if (open) all.add(key);
    else all.delete(key);
    this.go({ open: all });
  }

  // The user changed the URL.
  came() {
    clearTimeout(this.typing);
    this.typing = 0;
    this.state = address.read();
    this.follow();
  }

  follow() {
    if ($("filter").value.trim() !== this.state.q.trim()) $("filter").value = this.state.q;
    $("gone").checked = this.state.gone;
    this.dirty();
  }

  type() {
    // All letters typed in a row are one entry of the history.
    if (!this.typing && !this.typed) address.write(this.state, false);
    this.state.q = $("filter").value;
    clearTimeout(this.typing);
    this.typing = setTimeout(() => {
      this.typing = 0;
      address.write(this.state, !this.typed);
      this.typed = true;
    }, ADDRESS_AFTER_MS);
    this.dirty();
  }

  second() {
    if (document.hidden) return;
    tick($(this.state.tab));
    for (const calls of this.allCalls()) calls.expire();
    if (this.feed.phase === "lost" || this.state.tab === "overview" || this.state.tab === "changes") this.dirty();
  }

  // URL of the page of another host's agent; empty if the host has none, or no known address.
  hostPage(name, at = "") {
    const host = this.store.hosts.get(name);
    if (!host || host.own || host.kind !== "sidecar" || host.state === "dead" || host.state === "left") return "";
    const bare = (host.address || "").replace(/^\[(.*)\](:\d+)?$/, "$1").replace(/^([^:]+):\d+$/, "$1");
    if (!/^[0-9a-fA-F.:]+$/.test(bare)) return "";
    const authority = `${bare.includes(":") ? `[${bare}]` : bare}${location.port ? `:${location.port}` : ""}`;
    return `${location.protocol}//${authority}/ui/${at ? this.link({ tab: "services", q: `id:${at.slice(name.length + 1)}`, at }) : ""}`;
  }

  drain(instance) {
    drain(this, instance);
  }

  undrain(instance) {
    undrain(this, instance);
  }

  // Shows the number of results, also for screen readers.
  tell(words) {
    clearTimeout(this.telling);
    this.telling = setTimeout(() => write($("found"), words), 200);
  }

  tabs() {
    this.links = new Map(address.TABS.map(tab => [tab, make("a", { href: `#${tab}` }, TITLES[tab], make("b"))]));
    place($("tabs"), [...this.links.values()]);
  }

  header() {
    const { store, state, feed } = this;
    const numbers = {
      services: this.selection.services().rows.length, hosts: this.selection.hosts().length,
      routes: this.selection.routes().length, changes: this.selection.changes().length,
    };
    for (const [tab, anchor] of this.links) {
      attribute(anchor, "href", address.text({ ...state, tab, open: new Set(), at: "", node: "" }));
      if (tab === state.tab) attribute(anchor, "aria-current", "page");
      else anchor.removeAttribute("aria-current");
      write(anchor.lastChild, store.overview && numbers[tab] !== undefined ? whole(numbers[tab]) : "");
    }
    const it = store.overview;
    write($("cluster"), it ? `${it.cluster_name} · ${it.hostname}` : "");
    const words = { connecting: "connecting", live: "live", lost: feed.refused ? "refused" : "unreachable", locked: "needs a token" }[feed.phase];
    const away = feed.phase === "lost" || feed.phase === "locked";
    const title = `${away ? `${words} – ` : ""}${it ? `${it.cluster_name} – ${it.hostname} – ` : ""}sidecar`;
    if (document.title !== title) document.title = title;
    const live = $("live");
    if (live.dataset.phase !== feed.phase || live.textContent !== words) {
      live.dataset.phase = feed.phase;
      live.replaceChildren(icon({ connecting: "unknown", live: "alive", lost: "unhealthy", locked: "suspect" }[feed.phase]), words);
    }
    document.body.classList.toggle("stale", away && Boolean(it));
    $("sign-in").hidden = away || !store.local.concealed;
  }

  banners() {
    const { store, feed } = this;
    const found = [];
    if (feed.phase === "lost") {
      const host = store.ownHost() || location.host;
      const wait = Math.max(0, Math.ceil((feed.retryAt - Date.now()) / 1000));
      found.push({
        key: "lost", kind: "bad", role: "alert", title: feed.refused ? `The agent on ${host} refuses this browser` : `Can't reach the agent on ${host}`,
        words: `since ${new Date(feed.since).toLocaleTimeString([], { hour12: false })} (${lasting(1000 * Math.floor((Date.now() - feed.since) / 1000))}): ${feed.trouble}. ${store.overview ? "The page shows the last known data. " : ""}${wait ? `Next attempt in ${wait} s.` : "Connecting …"}`,
        action: ["Retry now", () => feed.now()],
      });
    }
    if (feed.phase === "locked") {
      found.push({
        key: "locked", kind: "warn", role: "alert", title: "This agent needs its API token",
        words: `${store.overview ? "The page shows the last known data." : "Without it, the agent shows nothing to this browser."} It says: ${feed.trouble}.`,
        action: ["Enter the token", () => demandToken(feed)],
      });
    }
    const away = [...store.hosts.values()].filter(host => host.state === "dead" || host.state === "suspect");
    if (away.length > 1) {
      const names = away.slice(0, 5).map(host => `${host.name} (${host.state})`).join(", ");
      const alive = [...store.hosts.values()].filter(host => host.state === "alive").length;
      found.push({
        key: "parted", kind: "warn", role: "status", title: `${away.length} of ${away.length + alive} hosts do not answer`,
        words: `${names}${away.length > 5 ? ` and ${away.length - 5} more` : ""}. If several hosts fail at once, the network may be partitioned: this page shows the view of ${store.ownHost() || "this host"}, and other hosts may see this one as dead.`,
        action: ["Hosts", () => this.go({ tab: "hosts", q: "", open: new Set(), at: "" })],
      });
    }
    if (feed.phase === "live" && store.overview && !store.overview.ready) {
      found.push({
        key: "starting", kind: "warn", role: "status", title: "This agent is not ready yet",
        words: `Waiting for ${(store.overview.awaited || []).join(", ") || "its start"}; started ${age(Date.parse(store.overview.started))} ago.`,
      });
    }
    this.banner ||= new Map();
    for (const key of this.banner.keys()) if (!found.some(it => it.key === key)) this.banner.delete(key);
    for (const it of found) {
      let element = this.banner.get(it.key);
      if (!element) {
        const button = it.action && make("button", { type: "button", text: it.action[0] });
        // Screen readers announce only the title, not each second of the countdown.
        element = make("div", { class: `banner ${it.kind}` }, icon(it.kind === "bad" ? "unhealthy" : "suspect"),
          make("b", { role: it.role }), make("span", {}), button);
        this.banner.set(it.key, element);
      }
      const button = element.querySelector("button");
      if (button) button.onclick = it.action[1];
      write(element.children[1], it.title);
      write(element.children[2], it.words);
    }
    place($("banners"), [...this.banner.values()]);
  }

  theme() {
    const button = $("theme");
    const root = document.documentElement;
    const show = () => {
      const theme = root.dataset.theme || "auto";
      write(button, { auto: "◐ Auto", light: "☀ Light", dark: "☾ Dark" }[theme]);
      attribute(button, "aria-label", `Colours: ${theme}. Change`);
    };
    button.addEventListener("click", () => {
      const next = THEMES[(THEMES.indexOf(root.dataset.theme || "auto") + 1) % THEMES.length];
      if (next === "auto") delete root.dataset.theme;
      else root.dataset.theme = next;
      try {
        if (next === "auto") localStorage.removeItem("sidecar-theme");
        else localStorage.setItem("sidecar-theme", next);
      } catch { /* Without storage, the choice lasts until the page is closed. */ }
      show();
    });
    show();
  }

  keys() {
    const filter = $("filter");
    filter.addEventListener("focus", () => this.typed = false);
    $("skip").addEventListener("click", event => {
      event.preventDefault();
      $("main").focus();
    });
    addEventListener("keydown", event => {
      if (event.ctrlKey || event.metaKey || event.altKey || $("ask").open) return;
      const writing = /^(INPUT|SELECT|TEXTAREA)$/.test(event.target.tagName) && event.target.type !== "checkbox";
      if (event.key === "/" && !writing) {
        event.preventDefault();
        filter.focus();
        filter.select();
      } else if (event.key === "Escape") {
        if (this.state.q) this.go({ q: "" });
        else if (this.state.at) this.go({ at: "" });
        else if (this.state.node) this.go({ node: "" });
        else filter.blur();
      } else if (!writing && event.key >= "1" && event.key <= String(address.TABS.length)) {
        this.go({ tab: address.TABS[Number(event.key) - 1], open: new Set(), at: "", node: "" });
      }
    });
  }
}

const app = new App();
app.start();
// All parts of the page have loaded; see first.js.
try { sessionStorage.removeItem("sidecar-tries"); } catch { /* Without storage, attempts are not counted. */ }

