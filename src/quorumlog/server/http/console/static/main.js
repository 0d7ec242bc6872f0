/** Starts the console, and changes between the form for a token and the views. */

import { h, update } from "./lib/dom.js";
import { ApiError, hasToken, setToken } from "./lib/http.js";
import { handleKey } from "./lib/keyboard.js";
import { sleep } from "./lib/live.js";
import { applyTheme } from "./lib/theme.js";
import { brand, failure } from "./lib/widgets.js";
import { Shell } from "./shell.js";
import { signInView } from "./views/sign_in.js";

const RETRY_MS = 2000;

let screen = new AbortController();

applyTheme();
addEventListener("keydown", handleKey);
void showViews(false);

/** @param {boolean} mayBeAnonymous whether the user has chosen to continue without a token */
async function showViews(mayBeAnonymous) {
  const signal = nextScreen();
  /** @param {Event} event */
  const refused = (event) => showSignIn(hasToken() && event instanceof ErrorEvent && event.error);
  // Without a token, the node refuses single views in this way too, and these show the refusal.
  if (!mayBeAnonymous) addEventListener("unauthenticated", refused, { signal });
  const shell = new Shell(signal, () => showSignIn(null));
  while (!signal.aborted) {
    try {
      const { permissions, method } = await shell.identify();
      if (permissions && method === "none" && !mayBeAnonymous) showSignIn(null);
      else shell.show();
      return;
    } catch (error) {
      if (signal.aborted) return;
      if (error instanceof ApiError && error.code === "UNAUTHENTICATED") return showSignIn(error);
      const title = h("h1", {}, "The console cannot start");
      update(
        document.body,
        h("main", { class: "sign-in", "data-key": "failure" }, brand(), title, failure(error)),
      );
      await sleep(RETRY_MS);
    }
  }
}

/** @param {unknown} reason */
function showSignIn(reason) {
  setToken(null);
  document.title = "Sign in · quorumlog";
  document.body.replaceChildren(signInView(nextScreen(), reason, () => showViews(!hasToken())));
  document.querySelector("input")?.focus();
}

function nextScreen() {
  screen.abort();
  screen = new AbortController();
  return screen.signal;
}
