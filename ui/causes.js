// The agent's causes of a service, with the evidence of a failed check. Only its host knows that, so the page asks for it.

import { ask } from "./feed.js";

// The evidence may change without a change of the status.
const REFRESH_MS = 10_000;
const KEPT_MAX = 200;

export class Causes {
  // By the key of an unhealthy instance.
  failures = new Map();
  revision = 0;

  constructor(changed) {
    this.changed = changed;
  }

  // A sentence for a service, or "". Each call may cost a question to another host, so it is for visible services alone.
  of(service) {
    const unhealthy = service.list().filter(it => it.status === "Unhealthy");
    const evidence = () => [`${unhealthy.length > 1 ? ", the first" : ""} on ${unhealthy[0].hostname}`, this.failure(unhealthy[0])].filter(Boolean).join(": ");
    return (service.verdict.causes ?? []).map(({ code, text }) => code === "unhealthy" && unhealthy.length ? text + evidence() : text).join("; ");
  }

  // The result of the failed check of an unhealthy instance, or "" while it is unknown.
  failure({ key, hostname, id, updated }) {
    let known = this.failures.get(key);
    if (!known || known.updated !== updated) {
      // Dropping a fresh result would have it requested again at once.
      if (this.failures.size >= KEPT_MAX) for (const [other, { due }] of this.failures) if (due < performance.now()) this.failures.delete(other);
      if (!known && this.failures.size >= KEPT_MAX) return "";
      this.failures.set(key, known = { updated, text: known?.text, due: 0 });
    }
    if (known.due < performance.now()) {
      known.due = Infinity;
      // The page reports a lost agent elsewhere.
      ask(`/api/v2/instances/${encodeURIComponent(hostname)}/${encodeURIComponent(id)}`).catch(() => ({})).then(({ failure }) => {
        Object.assign(known, { text: failure, due: performance.now() + REFRESH_MS });
        this.revision++;
        this.changed();
      });
    }
    return known.text ?? "";
  }
}
