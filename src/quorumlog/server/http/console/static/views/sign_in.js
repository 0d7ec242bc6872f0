/** The form for a token. */

import { h, update } from "../lib/dom.js";
import { setToken } from "../lib/http.js";
import { whoami } from "../lib/permissions.js";
import { brand, failure, field, form, input, submitButton } from "../lib/widgets.js";

/**
 * @param {AbortSignal} signal
 * @param {unknown} reason why the last token does not work any more, if there was one
 * @param {() => void} proceed
 */
export function signInView(signal, reason, proceed) {
  const token = input("token", {
    type: "password",
    required: true,
    pattern: "\\s*[!-~]+\\s*",
    title: "A token has only ASCII characters, and no spaces.",
  });
  const problem = h("div", { class: "stack" }, Boolean(reason) && failure(reason));
  let isChecking = false;
  // The form stays on the screen after `signal`, until the views have loaded.
  const submit = async () => {
    if (isChecking || signal.aborted) return;
    isChecking = true;
    setToken(token.value.trim());
    try {
      await whoami(signal);
      proceed();
    } catch (error) {
      if (signal.aborted) return;
      setToken(null);
      update(problem, failure(error));
      token.select();
    }
    isChecking = false;
  };
  const skip = () => {
    setToken(null);
    proceed();
  };
  const hint = ["An operator creates a token with ", h("code", {}, "quorumlog token create"), ". "];
  return h(
    "main",
    { class: "sign-in" },
    brand(),
    h("h1", {}, "Sign in"),
    problem,
    form(submit, field("Token", token), submitButton("Sign in")),
    h("p", { class: "muted" }, hint, "This tab keeps it until you sign out or close the tab."),
    h("button", { type: "button", onclick: skip }, "Continue without a token"),
  );
}
