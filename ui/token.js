// The dialog that asks for the API token, which reads or the details of checks may need.

import { $, make, place } from "./dom.js";
import { ask, credentials } from "./feed.js";

export const REFUSAL = "The agent does not accept this token.";
export const SOURCE = `The token is in the agent's SIDECAR_API_TOKEN${location.protocol === "https:" ? "" : ", and is sent without encryption"}.`;

export function tokenField() {
  // Other characters cannot be sent in a header.
  const input = make("input", { id: "token", type: "password", required: true, pattern: "\\s*[!-~]+\\s*", autocomplete: "off", autofocus: true });
  return [input, make("p", {}, make("label", { for: "token", text: "API token " }), input)];
}

// Asks for a token. One that the page has already is wrong.
export function demandToken(feed) {
  const [input, row] = tokenField();
  const refusal = credentials.token ? make("p", { class: "why", role: "alert", text: REFUSAL }) : null;
  credentials.token = "";
  show([row, refusal, make("p", { class: "faint", text: SOURCE })], () => feed.signIn(input.value.trim()));
}

// Asks for a token if the agent has any.
export async function offerToken(feed) {
  const access = feed.phase === "live" ? await ask("/api/v2/access").catch(() => null) : null;
  if (access?.commands !== "local_only") demandToken(feed);
  else show([make("p", { text: "The agent has no SIDECAR_API_TOKEN, so it shows the arguments and output of checks only on its own host." })]);
}

function show(rows, submit) {
  const dialog = $("ask");
  const cancel = make("button", { type: "button", class: "quiet", text: submit ? "Cancel" : "Close", click: () => dialog.close("") });
  const buttons = make("div", { class: "buttons" }, cancel, submit ? make("button", { value: "token", class: "primary", text: "Continue" }) : null);
  place(dialog, [make("form", { method: "dialog", class: "ask" }, make("h2", { id: "ask-title", text: "Enter the API token" }), ...rows, buttons)]);
  dialog.returnValue = "";
  dialog.onclose = () => dialog.returnValue && submit();
  if (!dialog.open) dialog.showModal();
}
