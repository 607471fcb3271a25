// Connection to the agent: loads each document once, then follows the event stream. While the agent cannot be
// reached, the last known data stays and the page reconnects.

import { setClock } from "./dom.js";

const EVENTS = "/api/v2/events?topics=changes,hosts,agent,traffic";
const ANSWER_WITHIN_MS = 10_000;
// The agent sends an event every five seconds. Without one, the connection is lost, even if the browser sees no error.
const SILENCE_MS = 12_000;
const LOOK_MS = 2000;
const RETRY_MS = [250, 500, 1000, 2000, 3000];
// A hidden page closes its connection after this time: browsers open at most six to each agent.
const UNSEEN_MS = 5000;

export async function ask(path, options = {}) {
  const answer = await fetch(path, { cache: "no-cache", signal: AbortSignal.timeout(ANSWER_WITHIN_MS), ...options });
  const text = await answer.text();
  let document = null;
  try { document = JSON.parse(text); } catch { /* Not all errors are JSON. */ }
  if (!answer.ok) {
    const error = new Error(document?.message || `${answer.status} ${answer.statusText || "without a message"}`);
    error.status = answer.status;
    throw error;
  }
  if (document === null) throw new Error(`${path}: not JSON`);
  return document;
}

// Reloads a document soon, at a limited rate.
class Refresh {
  timer = 0;
  busy = false;
  again = false;
  last = 0;
  pause = 300;

  constructor(fetch) {
    this.fetch = fetch;
  }

  soon() {
    if (this.busy) this.again = true;
    if (this.busy || this.timer) return;
    this.timer = setTimeout(() => this.run(), Math.max(50, this.last + this.pause - performance.now()));
  }

  async run() {
    this.timer = 0;
    this.busy = true;
    this.again = false;
    const start = performance.now();
    await this.fetch();
    this.last = performance.now();
    // Spend at most a tenth of the time on loading a large document.
    this.pause = Math.min(10_000, Math.max(300, 10 * (this.last - start)));
    this.busy = false;
    if (this.again) this.soon();
  }
}

export class Feed {
  // `connecting` until the first data, then `live` or `lost`.
  phase = "connecting";
  since = Date.now();
  retryAt = 0;
  trouble = "";
  epoch = "";
  lastId = "";
  attempt = 0;
  stream = null;
  // Changes that arrived while the documents were loading.
  early = null;
  heard = 0;
  loading = 0;
  greeted = false;

  constructor(store, traffic, changed) {
    this.store = store;
    this.traffic = traffic;
    this.changed = changed;
    const refetch = (path, take, failed = error => this.failed(error)) => new Refresh(async () => {
      if (this.phase !== "live" || document.hidden) return;
      try {
        take(await ask(path));
        changed();
      } catch (error) {
        failed(error);
      }
    });
    this.routes = refetch("/api/v2/routes", it => store.setRoutes(it));
    this.local = refetch("/api/v2/local", it => store.setLocal(it));
    // Errors are ignored: an agent may have no proxy.
    this.proxy = refetch("/api/v2/proxy", it => store.setProxy(it), () => {});
  }

  start() {
    this.open();
    setInterval(() => {
      const silent = performance.now() - this.heard;
      if (this.stream && this.phase === "live" && silent > SILENCE_MS) this.failed(new Error("the agent stopped sending events"));
    }, LOOK_MS);
    // Browsers may keep a left page, with its connection, for the back button.
    addEventListener("pagehide", () => this.close());
    addEventListener("pageshow", event => event.persisted && this.open());
    let unseen = 0;
    document.addEventListener("visibilitychange", () => {
      clearTimeout(unseen);
      if (document.hidden) unseen = setTimeout(() => this.close(), UNSEEN_MS);
      else if (!this.stream) this.open();
      else this.refreshSmall();
    });
  }

  close() {
    clearTimeout(this.timer);
    this.stream?.close();
    this.stream = null;
  }

  // Reconnects at once.
  now() {
    this.attempt = 0;
    this.open();
  }

  open() {
    this.close();
    const resume = this.lastId ? `&last_event_id=${encodeURIComponent(this.lastId)}` : "";
    const stream = new EventSource(EVENTS + resume);
    this.stream = stream;
    // Timeout of the attempt.
    this.timer = setTimeout(() => this.failed(new Error("the agent does not respond")), ANSWER_WITHIN_MS);
    const on = (name, take) => stream.addEventListener(name, event => {
      if (stream !== this.stream) return;
      this.heard = performance.now();
      if (event.lastEventId) this.lastId = event.lastEventId;
      const greeted = this.greeted;
      this.greeted = name === "hello";
      take(event.data ? JSON.parse(event.data) : null, greeted);
      this.changed();
    });
    on("hello", hello => this.hello(hello));
    // After the hello of a new agent, the documents are loading already.
    on("reset", (_, greeted) => {
      if (!greeted || !this.early) this.load();
    });
    on("change", change => this.take(change));
    on("hosts", hosts => {
      this.store.setHosts(hosts.hosts || hosts);
      if (!this.early && this.store.lacksInstances()) this.load();
      this.routes.soon();
    });
    on("agent", it => this.takeAgent(it));
    on("traffic", it => this.traffic.take(it));
    stream.onerror = () => {
      if (stream !== this.stream) return;
      this.failed(new Error("the connection ended"));
      this.explain();
    };
  }

  // An event stream does not show why it was refused; an ordinary request does.
  async explain() {
    const turn = this.loading;
    const asked = new AbortController();
    try {
      const answer = await fetch(EVENTS, { signal: asked.signal });
      if (answer.ok || turn !== this.loading) return;
      const text = await answer.text();
      let words = "";
      try { words = JSON.parse(text).message; } catch { /* The error then has the HTTP status. */ }
      this.trouble = words || `the agent returns HTTP status ${answer.status}`;
      this.changed();
    } catch { /* The agent cannot be reached. */ } finally {
      asked.abort();
    }
  }

  hello(hello) {
    clearTimeout(this.timer);
    this.attempt = 0;
    const other = this.epoch !== hello.epoch;
    this.epoch = hello.epoch;
    if (other) {
      this.lastId = "";
      this.traffic.forget();
      this.load();
    } else {
      this.live();
      this.refreshSmall();
    }
  }

  refreshSmall() {
    for (const part of [this.local, this.routes, this.proxy]) part.soon();
  }

  live() {
    if (this.phase !== "live") this.since = Date.now();
    this.phase = "live";
    this.trouble = "";
    this.changed();
  }

  async load() {
    const turn = ++this.loading;
    this.early = [];
    const take = (path, use) => ask(path).then(document => {
      if (turn !== this.loading) return;
      use(document);
      this.changed();
    });
    try {
      await Promise.all([
        take("/api/v2/overview", it => this.store.setOverview(it)),
        take("/api/v2/hosts", it => this.store.setHosts(it.hosts)),
        take("/api/v2/instances", it => this.store.setInstances(it)),
        take("/api/v2/routes", it => this.store.setRoutes(it)),
        take("/api/v2/local", it => this.store.setLocal(it)),
        take("/api/v2/changes", it => this.store.setChanges(it)),
      ]);
      if (turn !== this.loading) return;
      const early = this.early;
      this.early = null;
      for (const change of early) this.store.apply(change);
      this.live();
      this.proxy.soon();
    } catch (error) {
      if (turn === this.loading) this.failed(error);
    }
  }

  takeAgent(agent) {
    setClock(agent.now);
    const before = this.store.overview;
    if (!before) return;
    this.store.setOverview({ ...before, ...agent });
    // Another document has the details of sources and listeners.
    const words = it => JSON.stringify([it.trouble, it.problems, it.sources]);
    if (words(before) !== words(agent)) for (const part of [this.local, this.proxy]) part.soon();
  }

  take(change) {
    if (this.early) {
      this.early.push(change);
      return;
    }
    this.store.apply(change);
    this.routes.soon();
    if (this.store.owns(change.instance)) this.local.soon();
  }

  failed(error) {
    this.close();
    this.early = null;
    this.loading++;
    // Load incomplete documents again.
    if (this.phase !== "live") this.epoch = "";
    if (this.phase !== "lost") this.since = Date.now();
    this.phase = "lost";
    this.trouble = error.message;
    const wait = RETRY_MS[Math.min(this.attempt++, RETRY_MS.length - 1)];
    this.retryAt = Date.now() + wait;
    this.timer = setTimeout(() => this.open(), wait);
    this.changed();
  }
}
