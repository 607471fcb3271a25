// State of the page in its URL: `#services?q=web&gone=1&open=web`. Reloads, links and the back button restore it.

import { DEFAULT_WINDOW, WINDOWS } from "./calls.js";

export const TABS = ["overview", "services", "hosts", "routes", "changes", "map"];
// The URL keeps at most this many open rows.
const OPEN_MAX = 50;

export function read() {
  const hash = location.hash.slice(1);
  const cut = hash.indexOf("?");
  const tab = cut < 0 ? hash : hash.slice(0, cut);
  const words = new URLSearchParams(cut < 0 ? "" : hash.slice(cut + 1));
  return {
    tab: TABS.includes(tab) ? tab : "overview",
    q: (words.get("q") || "").slice(0, 200),
    gone: words.get("gone") === "1",
    open: new Set(words.getAll("open").slice(0, OPEN_MAX)),
    at: words.get("at") || "",
    range: words.get("range") || "",
    window: WINDOWS.find(([name]) => name === words.get("window"))?.[0] || DEFAULT_WINDOW,
    // A column of the services, after "-" for descending order.
    sort: words.get("sort") || "",
    // The selected node of the map.
    node: words.get("node") || "",
  };
}

export function text(state) {
  const words = new URLSearchParams();
  if (state.q.trim()) words.set("q", state.q);
  if (state.gone) words.set("gone", "1");
  for (const name of [...state.open].slice(0, OPEN_MAX)) words.append("open", name);
  if (state.at) words.set("at", state.at);
  if (state.range) words.set("range", state.range);
  if (state.window !== DEFAULT_WINDOW) words.set("window", state.window);
  if (state.sort) words.set("sort", state.sort);
  if (state.node && state.tab === "map") words.set("node", state.node);
  const query = words.toString();
  return `#${state.tab}${query ? `?${query}` : ""}`;
}

// `step` adds an entry to the browser's history.
export function write(state, step) {
  const hash = text(state);
  if (hash === location.hash) return;
  if (step) history.pushState(null, "", hash);
  else history.replaceState(null, "", hash);
}
