/** Modal dialogs. The browser keeps the focus inside, closes them on Escape, and restores it. */

import { h, update } from "./dom.js";
import { ApiError } from "./http.js";
import { failure } from "./widgets.js";

/** @import {Content} from "./dom.js" */

/** After these errors, the node may have made the change. */
const UNDECIDED = ["OUTCOME_UNKNOWN", "NO_CONNECTION", "UNEXPECTED_RESPONSE", "CANCELLED"];

/**
 * Shows a dialog until the user closes it, or until `signal`.
 * @param {AbortSignal} signal
 * @param {"drawer" | "prompt"} kind a drawer also closes on a click beside it
 * @param {Content} title
 * @param {Content[]} content
 */
export function showDialog(signal, kind, title, ...content) {
  const close = () => dialog.close();
  const id = `${kind}-title`;
  const heading = h("h2", { id }, title);
  const body = h("div", { class: "stack" }, ...content);
  const closer = h(
    "button",
    { type: "button", onclick: close },
    kind === "drawer" ? "Close" : "Cancel",
  );
  const dialog = h(
    "dialog",
    { class: kind, "aria-labelledby": id, closedby: kind === "drawer" && "any" },
    h("div", { class: "bar" }, heading, closer),
    body,
  );
  signal.addEventListener("abort", close);
  dialog.addEventListener("close", () => {
    signal.removeEventListener("abort", close);
    dialog.remove();
  });
  if (!signal.aborted) {
    document.body.append(dialog);
    dialog.showModal();
  }
  return { dialog, heading, body };
}

/**
 * Returns the button of a prompt that changes something. It sends one request at a time, and none
 * after one that may have succeeded. Its failure is shown even if the user has left the view.
 * @param {string} title
 * @param {() => Promise<void>} action closes the prompt when it succeeds
 * @param {{subject?: string, kind?: "danger" | "primary"}} options `subject` is what it changes.
 *   In a form, Enter presses a primary button.
 */
export function confirmButton(title, action, { subject = "group", kind = "danger" } = {}) {
  const problem = h("div", { class: "stack" });
  const onclick = async () => {
    const dialog = button.closest("dialog");
    if (button.ariaDisabled || !dialog) return;
    if (![...dialog.querySelectorAll("input")].every((each) => each.reportValidity())) return;
    button.ariaDisabled = "true";
    update(problem);
    const unlock = lock(dialog, button);
    try {
      await action();
    } catch (error) {
      const isUndecided = error instanceof ApiError && UNDECIDED.includes(error.code);
      const advice = `The change may have been made. Check the ${subject} before you retry.`;
      const message = failure(error, isUndecided ? advice : "");
      if (dialog.open) update(problem, message);
      else showDialog(new AbortController().signal, "prompt", title, message);
      if (!isUndecided) button.ariaDisabled = null;
    }
    unlock();
  };
  const type = kind === "primary" ? "submit" : "button";
  const button = h("button", { type, class: kind, onclick }, title);
  return h("div", { class: "stack" }, problem, h("div", { class: "pager" }, button));
}

/**
 * A change that was sent cannot be cancelled or edited, so its dialog must offer neither.
 * Returns the function that undoes this.
 * @param {HTMLDialogElement} dialog
 * @param {Element} spared keeps the focus
 */
function lock(dialog, spared) {
  const controls = [...dialog.querySelectorAll(":enabled")].filter((each) => each !== spared);
  for (const control of controls) control.setAttribute("disabled", "");
  dialog.setAttribute("closedby", "none");
  return () => {
    for (const control of controls) control.removeAttribute("disabled");
    dialog.removeAttribute("closedby");
  };
}
