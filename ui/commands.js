// The commands drain and undrain, for instances of this host.

import { $, icon, make, place, write } from "./dom.js";
import { copyable } from "./explanation.js";
import { ask, credentials } from "./feed.js";
import { shownStatus } from "./store.js";
import { REFUSAL, SOURCE, tokenField } from "./token.js";

// Time that the agent waits for other hosts to confirm the change.
const WAIT = "10s";
const ANSWER_WITHIN_MS = 30_000;
const TOAST_MS = 12_000;
const TOASTS_MAX = 4;
const TIMES = [["", "until it is undrained or stops"], ["10m", "for 10 minutes"], ["1h", "for an hour"], ["8h", "for 8 hours"]];

// Shows the result of a command.
export function toast(good, words) {
  const element = make("div", { class: `toast ${good ? "good" : "bad"}` }, icon(good ? "alive" : "unhealthy", good ? "alive" : "unhealthy"),
    make("span", { text: words }), make("button", { type: "button", class: "quiet", "aria-label": "Dismiss", text: "×", click: () => element.remove() }));
  const toasts = $("toasts");
  toasts.append(element);
  while (toasts.children.length > TOASTS_MAX) toasts.firstChild.remove();
  // Errors stay until the user dismisses them.
  if (good) setTimeout(() => element.remove(), TOAST_MS);
}

// `time` is the duration of a drain, or "".
async function command(app, instance, verb, time) {
  app.busy.add(instance.key);
  app.dirty();
  try {
    const path = `/api/v2/instances/${encodeURIComponent(instance.id)}/${verb}?wait=${WAIT}${time && `&timeout=${time}`}`;
    toast(true, outcome(app, instance, await ask(path, { method: "POST", signal: AbortSignal.timeout(ANSWER_WITHIN_MS) })));
    // The token of a command also shows the details of checks.
    if (app.store.local.concealed) app.feed.local.soon();
  } catch (error) {
    const words = error.name === "TimeoutError" ? `no answer within ${ANSWER_WITHIN_MS / 1000} s` : error.message;
    if (error.status === 403 && credentials.token) {
      credentials.token = "";
      confirm(app, instance, verb, { commands: "need_token", time, refusal: REFUSAL });
    } else {
      toast(false, `Cannot ${verb} ${instance.name} ${app.store.label(instance.id)}: ${words}`);
    }
  } finally {
    app.busy.delete(instance.key);
    app.dirty();
  }
}

// "both hosts", "all 3 hosts", or their names.
function hostNames(list, total) {
  if (list.length > 1 && list.length === total) return total === 2 ? "both hosts" : `all ${total} hosts`;
  return list.length > 4 ? `${list.length} hosts` : list.join(", ");
}

function outcome(app, instance, { status, until, applied, host_drained }) {
  const words = [`${instance.name} ${app.store.label(instance.id)} is ${shownStatus(status) || "Draining"}${until ? ` until ${new Date(until).toLocaleTimeString()}` : ""}`];
  if (host_drained) words.push("the whole host is drained until “sidecar undrain --host”");
  if (applied) {
    const total = [...app.store.hosts.values()].filter(host => host.state === "alive").length;
    const names = list => hostNames(list, total);
    if (applied.confirmed?.length) words.push(`applied on ${names(applied.confirmed)}`);
    if (applied.unconfirmed?.length) words.push(`not confirmed by ${names(applied.unconfirmed)}`);
    if (applied.not_asked?.length) words.push(`${names(applied.not_asked)} cannot confirm it`);
  }
  return words.join("; ");
}

export function undrain(app, instance) {
  return begin(app, instance, "undrain");
}

export function drain(app, instance) {
  return begin(app, instance, "drain");
}

// Asks the agent whether it accepts commands from this browser, so that no dialog leads to a refusal.
async function begin(app, instance, verb) {
  try {
    const { commands } = credentials.token ? { commands: "allowed" } : await ask("/api/v2/access");
    if (verb === "undrain" && commands === "allowed") await command(app, instance, verb, "");
    else confirm(app, instance, verb, { commands, time: "", refusal: "" });
  } catch (error) {
    toast(false, `Cannot ${verb} ${instance.name} ${app.store.label(instance.id)}: ${error.message}`);
  }
}

// Asks for confirmation, for the duration of a drain, and for a token if one is needed. Where this browser may not
// be able to send the command, shows the line to type on the host.
function confirm(app, instance, verb, { commands, time, refusal }) {
  const dialog = $("ask");
  const title = verb === "drain" ? "Drain" : "Undrain";
  const [line, ...copy] = copyable("");
  const showLine = () => write(line, `sidecar ${verb} ${shellWord(instance.id)}${times.value && ` --timeout ${times.value}`} --wait`);
  const times = make("select", { id: "drain-time", change: showLine }, ...TIMES.map(([value, text]) => make("option", { value, text, selected: value === time })));
  const [secret, secretRow] = tokenField();
  const host = app.store.ownHost();
  const rows = [make("h2", { id: "ask-title", text: `${title} ${instance.name}?` }), make("p", {}, make("span", { class: "mono", text: app.store.withNames(instance.id) }), ` on ${instance.hostname}`)];
  if (verb === "drain") rows.push(consequence(app, instance), make("p", {}, make("label", { for: "drain-time", text: "Duration " }), times));
  if (commands === "need_token") {
    rows.push(secretRow);
    if (refusal) rows.push(make("p", { class: "why", role: "alert", text: refusal }));
    rows.push(make("p", { class: "faint", text: `${SOURCE} Without it, type this on ${host}:` }));
  } else if (commands !== "allowed") {
    rows.push(make("p", { text: `The agent has no SIDECAR_API_TOKEN, so it accepts commands only from its own host. Type this on ${host}:` }));
  }
  if (commands !== "allowed") rows.push(make("p", {}, line, ...copy));
  const canSend = commands === "allowed" || commands === "need_token";
  // Cancel is no submit button, so that Enter in the field of the token sends the command.
  const cancel = make("button", { type: "button", class: "quiet", text: canSend ? "Cancel" : "Close", autofocus: commands !== "need_token", click: () => dialog.close("") });
  rows.push(make("div", { class: "buttons" }, cancel, canSend ? make("button", { value: verb, class: "primary", text: title }) : null));
  showLine();
  place(dialog, [make("form", { method: "dialog", class: "ask" }, ...rows)]);
  dialog.returnValue = "";
  dialog.onclose = () => {
    if (dialog.returnValue !== verb) return;
    credentials.token ||= secret.value.trim();
    command(app, instance, verb, times.value);
  };
  dialog.showModal();
}

function consequence(app, instance) {
  const others = app.store.services.get(instance.name)?.summary().alive - (instance.status === "Alive" ? 1 : 0);
  if (others > 0) return make("p", { text: `It gets no new connections from any host. ${others} other ${others === 1 ? "instance remains" : "instances remain"} in rotation.` });
  return make("p", { class: "why" }, icon("suspect"), "No other instance of this service is alive: the service will be down.");
}

function shellWord(text) {
  return /^[\w./:@-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}
