/**
 * Says why the console has not started, in the text of the page that `main.js` replaces.
 * This file imports nothing, so it runs whichever other file is missing.
 */

const RETRY_MS = 2000;

const notice = document.getElementById("starting");

// The script gets this event also for the modules that it imports.
document.getElementById("program")?.addEventListener("error", () => {
  report("one of its files did not arrive. It tries again as soon as the node responds.");
  setTimeout(reloadIfNodeResponds, RETRY_MS);
});
addEventListener("error", (event) => {
  report(`${event.message}. It needs a recent browser that lets this site store data.`);
});

/** @param {string} reason */
function report(reason) {
  notice?.setAttribute("role", "alert");
  notice?.replaceChildren(`The console cannot start: ${reason}`);
}

/**
 * A browser remembers a failed module until the page is loaded again. Without a response of the
 * node, that would leave the browser's own error page.
 */
async function reloadIfNodeResponds() {
  const response = await fetch("main.js").catch(() => null);
  if (response?.ok) location.reload();
  else setTimeout(reloadIfNodeResponds, RETRY_MS);
}
