/** The keys that work in all views: `/` for the filter, and the arrows among the rows of a table. */

/** @param {KeyboardEvent} event */
export function handleKey(event) {
  const { target, key } = event;
  if (!(target instanceof Element) || event.ctrlKey || event.metaKey || event.altKey) return;
  /** @type {HTMLElement | null | undefined} */
  let next;
  if (key === "/" && !target.closest("input, select, dialog")) {
    next = /** @type {HTMLElement | null} */ (document.querySelector("main input[type=search]"));
  } else if (key === "ArrowDown" || key === "ArrowUp") {
    const links = [...(target.closest(".table")?.querySelectorAll("a") ?? [])];
    next = target.matches("a")
      ? links[
          links.indexOf(/** @type {HTMLAnchorElement} */ (target)) + (key === "ArrowUp" ? -1 : 1)
        ]
      : links[0];
  }
  if (next) {
    event.preventDefault();
    next.focus();
  }
}
