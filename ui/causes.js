// Reasons why instances of a service are not alive. Only its host knows why a check fails, so the page asks for that.

import { whole } from "./dom.js";
import { ask } from "./feed.js";
import { DOWN } from "./store.js";

// The evidence may change without a change of the status.
const REFRESH_MS = 10_000;
const KEPT_MAX = 200;
const HOSTS_MAX = 3;

export class Causes {
  // By the key of an unhealthy instance.
  failures = new Map();
  revision = 0;

  constructor(changed) {
    this.changed = changed;
  }

  // A sentence for a service, or "". Each call may cost a question to another host, so it is for visible services alone.
  of(service) {
    const { by, present } = service.summary();
    const having = status => service.list().filter(it => it.status === status);
    const { second_copies: copies = [], empty_home: home } = service.verdict;
    const lost = having(DOWN).filter(it => !copies.includes(it.hostname));
    const causes = [];
    if (lost.length) causes.push(`${hostsOf(lost)} dead`);
    else if (home && service.isDown()) causes.push(`it does not run on its home ${home}`);
    if (by.Unhealthy) causes.push(`${whole(by.Unhealthy)} unhealthy${by.Unhealthy > 1 ? ", the first" : ""} ${this.failure(having("Unhealthy")[0])}`);
    if (by.Unknown) causes.push(`${whole(by.Unknown)} not checked yet`);
    if (by.Draining) causes.push(`${whole(by.Draining)} draining`);
    if (!present && !causes.length) causes.push("all its instances were stopped or removed");
    return causes.join("; ");
  }

  failure({ key, hostname, id, updated }) {
    let known = this.failures.get(key);
    if (!known || known.updated !== updated) {
      if (this.failures.size >= KEPT_MAX) this.failures.delete(this.failures.keys().next().value);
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
    return `on ${hostname}${known.text ? `: ${known.text}` : ""}`;
  }
}

// "host a is", "hosts a, b are".
function hostsOf(instances) {
  const names = [...new Set(instances.map(it => it.hostname))];
  const more = names.length > HOSTS_MAX ? ` and ${whole(names.length - HOSTS_MAX)} more` : "";
  return names.length === 1 ? `host ${names[0]} is` : `hosts ${names.slice(0, HOSTS_MAX).join(", ")}${more} are`;
}
