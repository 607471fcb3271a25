// Connection to the agent: loads each document once, then follows the event stream. While the agent cannot be
// reached, the last known data stays and the page reconnects.

import { agentNow, setClock } from "./dom.js";

const EVENTS = "/api/v2/events?topics=changes,hosts,agent,traffic";
const ANSWER_WITHIN_MS = 10_000;
// The agent sends an event every five seconds. Without one, the connection is lost, even if the browser sees no error.
const SILENCE_MS = 12_000;
const LOOK_MS = 2000;
const RETRY_MS = [250, 500, 1000, 2000, 3000];
// A hidden page closes its connection after this time: browsers open at most six to each agent.
const UNSEEN_MS = 5000;

// Containers are renamed without an event.
const NAMES_MS = 30_000;
const HISTORY_MS_MAX = 86_400_000;
// Each request for the history is a query to all hosts.
const HISTORY_PAUSE_MS_PER_HOST = 100;
// Agents observe the death of a host up to this time apart. A history that lacks the first one has another time for it.
const HISTORY_OVERLAP_MS = 60_000;

// The API token that the user has typed. It is never stored, so it ends with the page.
export const credentials = { token: "" };

async function parse(answer) {
  const text = await answer.text();
  // Not all errors are JSON.
  try { return JSON.parse(text); } catch { return null; }
}

// Returns a successful response, or throws the agent's reason.
async function request(path, options) {
  const headers = credentials.token ? { Authorization: `Bearer ${credentials.token}` } : {};
  const answer = await fetch(path, { headers, ...options });
  if (answer.ok) return answer;
  const error = new Error((await parse(answer))?.message || `${answer.status} ${answer.statusText || "without a message"}`);
  error.status = answer.status;
  error.needsToken = answer.headers.has("WWW-Authenticate");
  throw error;
}

export async function ask(path, options = {}) {
  const document = await parse(await request(path, { cache: "no-cache", signal: AbortSignal.timeout(ANSWER_WITHIN_MS), ...options }));
  if (document === null) throw new Error(`${path}: not JSON`);
  return document;
}

// Passes the fields of each server-sent event to `take`, until the stream ends. An EventSource cannot send the token.
async function follow(path, signal, take) {
  const answer = await request(path, { cache: "no-store", signal });
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let part = await reader.read(); !part.done; part = await reader.read()) {
    const events = (rest + part.value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      if (signal.aborted) return;
      take(Object.fromEntries(event.split("\n").map(line => line.split(/: ?(.*)/s))));
    }
  }
}

// Reloads a document soon, at a limited rate.
class Refresh {
  timer = 0;
  busy = false;
  again = false;
  last = 0;
  pause = 300;

  constructor(fetch, shortestPause = () => 0) {
    Object.assign(this, { fetch, shortestPause });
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
    this.pause = Math.min(10_000, Math.max(300, this.shortestPause(), 10 * (this.last - start)));
    this.busy = false;
    if (this.again) this.soon();
  }
}

export class Feed {
  // `connecting` until the first data, then `live` or `lost`; `locked` while the agent demands a token.
  phase = "connecting";
  // Whether the agent answers, but not to this browser.
  refused = false;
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
  // Times from which the history is wanted, and from which it is still to be loaded.
  historyFrom = Infinity;
  historyDue = Infinity;

  // `locked` is called when the agent demands a token, or another one.
  constructor(store, traffic, changed, locked) {
    this.locked = locked;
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
    // These three change without an event.
    this.services = refetch("/api/v2/services", it => store.setConditions(it));
    this.homes = refetch("/api/v2/homes", it => store.setHomes(it));
    this.admissions = refetch("/api/v2/admissions", it => store.setAdmissions(it));
    // It costs a question to each member, so only the overview asks for it.
    this.problems = refetch("/api/v2/problems", it => store.setCluster(it), error => store.setCluster({
      problems: [{ hosts: [], problem: { part: "cluster", what: "the problems of other hosts are unknown", cause: error.message } }], notes: [],
    }));
    // Errors are ignored: an agent may have no proxy.
    this.proxy = refetch("/api/v2/proxy", it => store.setProxy(it), () => {});
    this.history = new Refresh(() => this.loadHistory(), () => HISTORY_PAUSE_MS_PER_HOST * store.hosts.size);
  }

  // Loads the history back to this time, unless the page has it already.
  wantHistory(time) {
    if (time >= this.historyFrom) return;
    this.historyFrom = time;
    this.outdateHistory(time);
  }

  outdateHistory(time) {
    this.historyDue = Math.min(this.historyDue, time);
    this.history.soon();
  }

  async loadHistory() {
    if (this.phase !== "live" || document.hidden) return;
    const now = agentNow();
    // Changes of instances go back no further than the agent's start.
    const since = Math.max(Math.min(this.historyDue, now - HISTORY_OVERLAP_MS), Date.parse(this.store.overview.started));
    const seconds = Math.ceil(Math.min(now - since + HISTORY_OVERLAP_MS, HISTORY_MS_MAX) / 1000);
    this.historyDue = now;
    try {
      this.store.setHistory(await ask(`/api/v2/history?containers=true&since=${seconds}s`), since);
      this.changed();
    } catch {
      // The page works without names and reasons until the next attempt.
      this.historyDue = Math.min(this.historyDue, since);
    }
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
      else if (this.stream) this.refreshSmall();
      else if (this.phase !== "locked") this.open();
    });
  }

  close() {
    clearTimeout(this.timer);
    this.stream?.abort();
    this.stream = null;
  }

  // Reconnects at once.
  now() {
    this.attempt = 0;
    this.open();
  }

  // Reconnects with another token, and loads all documents again.
  signIn(token) {
    credentials.token = token;
    this.epoch = "";
    this.now();
  }

  open() {
    this.close();
    const resume = this.lastId ? `&last_event_id=${encodeURIComponent(this.lastId)}` : "";
    const stream = new AbortController();
    this.stream = stream;
    // Timeout of the attempt.
    this.timer = setTimeout(() => this.failed(new Error("the agent does not respond")), ANSWER_WITHIN_MS);
    const ended = error => {
      if (stream === this.stream) this.failed(error?.status ? error : new Error("the connection ended"));
    };
    follow(EVENTS + resume, stream.signal, event => this.receive(event)).then(ended, ended);
  }

  receive({ id, event, data }) {
    // A comment.
    if (!event) return;
    this.heard = performance.now();
    if (id) this.lastId = id;
    const greeted = this.greeted;
    this.greeted = event === "hello";
    // A fault in one event must not look like a lost connection.
    try {
      const it = data ? JSON.parse(data) : null;
      if (event === "hello") this.hello(it);
      // After the hello of a new agent, the documents are loading already.
      else if (event === "reset" && (!greeted || !this.early)) this.load();
      else if (event === "change") this.take(it);
      else if (event === "hosts") this.takeHosts(it);
      else if (event === "agent") this.takeAgent(it);
      else if (event === "traffic") this.traffic.take(it);
    } catch (error) {
      reportError(error);
    }
    this.changed();
  }

  takeHosts(hosts) {
    this.store.setHosts(hosts.hosts || hosts);
    if (!this.early && this.store.lacksInstances()) this.load();
    for (const part of [this.routes, this.services, this.admissions, this.history]) part.soon();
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
    for (const part of [this.local, this.routes, this.services, this.proxy, this.history]) part.soon();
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
        take("/api/v2/services", it => this.store.setConditions(it)),
        take("/api/v2/homes", it => this.store.setHomes(it)),
        take("/api/v2/admissions", it => this.store.setAdmissions(it)),
        take("/api/v2/local", it => this.store.setLocal(it)),
        take("/api/v2/changes", it => this.store.setChanges(it)),
      ]);
      if (turn !== this.loading) return;
      // An agent with open reads does not refuse a wrong token, but ignores it.
      if (credentials.token && this.store.local.concealed) this.locked();
      const early = this.early;
      this.early = null;
      for (const change of early) this.store.apply(change);
      this.live();
      this.proxy.soon();
      // Another token shows other reasons.
      this.outdateHistory(this.historyFrom);
      // Changes during the load may have outdated these documents.
      for (const part of [this.routes, this.services]) part.soon();
    } catch (error) {
      if (turn === this.loading) this.failed(error);
    }
  }

  takeAgent(agent) {
    setClock(agent.now);
    const before = this.store.overview;
    if (!before) return;
    this.store.setOverview({ ...before, ...agent });
    for (const part of [this.services, this.homes, this.admissions]) part.soon();
    if (performance.now() > this.history.last + NAMES_MS) this.history.soon();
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
    for (const part of [this.routes, this.services]) part.soon();
    this.outdateHistory(change.derived ? Infinity : Date.parse(change.instance.updated));
    if (this.store.owns(change.instance)) this.local.soon();
  }

  failed(error) {
    this.close();
    this.early = null;
    this.loading++;
    // Load incomplete documents again.
    if (this.phase !== "live") this.epoch = "";
    this.trouble = error.message;
    if (error.needsToken) {
      // Another attempt would only repeat the refusal.
      this.phase = "locked";
      this.locked();
      this.changed();
      return;
    }
    if (this.phase !== "lost") this.since = Date.now();
    this.phase = "lost";
    this.refused = error.status === 403;
    const wait = RETRY_MS[Math.min(this.attempt++, RETRY_MS.length - 1)];
    this.retryAt = Date.now() + wait;
    this.timer = setTimeout(() => this.open(), wait);
    this.changed();
  }
}
