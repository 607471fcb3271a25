// Traffic of the whole cluster. Each request makes the agent ask all other hosts, so the page requests it only while a
// visible section shows it.

import { lasting, plural } from "./dom.js";
import { ask } from "./feed.js";

// Value in the URL and the API, text of the button, and length in seconds.
export const WINDOWS = [["10s", "10 s", 10], ["1m", "1 min", 60], ["10m", "10 min", 600], ["1h", "1 h", 3600]];
export const DEFAULT_WINDOW = "1m";
// A host that observed less than this share of the window is reported.
export const OBSERVED_MIN = 0.9;
// Bounds for the agent's `refresh_ms`.
const PAUSE_MS_MIN = 1000;
const PAUSE_MS_MAX = 300_000;
const RETRY_MS = [1000, 2000, 5000, 10_000];
// Figures are dropped when their replacement is overdue by this time.
const OVERDUE_MS = 8000;

export const nodeKey = (kind, name) => `${kind}:${name}`;

export class Calls {
  // The current document, or null; its services by name; and a line for each pair of caller and service.
  report = null;
  services = new Map();
  lines = [];
  // Reason for missing figures.
  trouble = "";
  revision = 0;
  // The window that the open section shows, or "", and that of the latest request.
  wanted = "";
  asked = "";
  due = 0;
  expires = 0;
  failures = 0;
  busy = false;
  timer = 0;

  // With `service`, the figures are those of this service alone, and include its instances. The agent shares no such
  // answer between readers, so the pauses grow with the number of those on the page, which `readers` returns.
  constructor(changed, service = "", readers = () => 1) {
    Object.assign(this, { changed, service, readers });
  }

  want(window) {
    if (this.wanted === window) return;
    this.wanted = window;
    this.schedule();
  }

  schedule() {
    clearTimeout(this.timer);
    this.expire();
    if (this.busy || !this.wanted || document.hidden) return;
    const wait = this.wanted === this.asked ? this.due - Date.now() : 0;
    this.timer = setTimeout(() => this.load(), Math.min(wait, PAUSE_MS_MAX));
  }

  expire() {
    if (this.report && Date.now() > this.expires) this.take(null, "");
  }

  async load() {
    this.busy = true;
    this.asked = this.wanted;
    let pause;
    try {
      const report = await ask(`/api/v2/traffic?window=${this.asked}${this.service && `&service=${encodeURIComponent(this.service)}`}`);
      this.take(report, "");
      this.failures = 0;
      pause = Math.min(Math.max((report.refresh_ms || 0) * this.readers(), PAUSE_MS_MIN), PAUSE_MS_MAX);
    } catch (error) {
      const trouble = { TimeoutError: "the agent does not respond", TypeError: "the agent cannot be reached" }[error.name] || error.message;
      // The page asks for the token elsewhere.
      this.take(null, error.needsToken ? "" : trouble);
      pause = RETRY_MS[Math.min(this.failures++, RETRY_MS.length - 1)];
    }
    this.due = Date.now() + pause;
    this.expires = this.due + OVERDUE_MS;
    this.busy = false;
    this.schedule();
  }

  take(report, trouble) {
    const services = report?.services || [];
    this.services = new Map(services.map(service => [service.name, { ...service, lines: linesTo(service) }]));
    this.lines = [...this.services.values()].flatMap(service => service.lines);
    this.report = report;
    this.trouble = trouble;
    this.revision++;
    this.changed();
  }

  // Whether the absence of a service from the document means that it had no calls.
  isCounting() {
    return Boolean(this.report?.hosts.some(host => !host.missing));
  }

  // Whether so many calls to the service fail now that it needs attention. The agent decides that.
  isFailing(name) {
    const figures = this.services.get(name);
    return Boolean(figures?.failing && !figures.recovered);
  }

  // The sentence for an empty result. It claims only the time and the hosts that the figures cover.
  noCalls() {
    const { hosts, window_seconds } = this.report;
    const counting = hosts.filter(host => !host.missing && !host.trouble && !host.uncounted);
    const seconds = Math.min(window_seconds, ...counting.map(host => host.seconds));
    const period = seconds < OBSERVED_MIN * window_seconds ? `the last ${lasting(1000 * seconds)}` : this.period();
    const silent = hosts.length - counting.length;
    return `No calls at service ports in ${period}${silent ? `; those of ${plural(silent, "host")} are unknown` : ""}.`;
  }

  // The window of the figures. It differs from the chosen one until the next answer.
  period() {
    const seconds = this.report.window_seconds;
    return `the last ${WINDOWS.find(([, , length]) => length === seconds)?.[1] || `${seconds} s`}`;
  }
}

// Sorted by name: rates would reorder the rows of a table at each refresh.
function linesTo({ name, unit, callers, failing, error_share, unseen_errors }) {
  const to = { key: nodeKey("service", name), kind: "service", name };
  return callers.filter(caller => caller.total || caller.open).map(caller => {
    const kind = caller.guest ? "guest" : caller.kind;
    const from = { key: nodeKey(kind, caller.name), kind, name: caller.name };
    return {
      key: JSON.stringify([to.key, from.key]), from, to, unit, rate: caller.per_second, open: caller.open,
      isIdle: !caller.total, failing: Boolean(failing) && caller.errors > 0, unseen_errors,
      error_share: caller.total && error_share !== null ? Math.min(1, caller.errors / caller.total) : null,
    };
  }).sort((a, b) => a.from.key < b.from.key ? -1 : 1);
}
