/** The parts that views are made of. */

import { h } from "./dom.js";
import { ApiError } from "./http.js";
import { link } from "./page.js";
import { printable, text } from "./payload.js";

/** @import {Attributes, Content} from "./dom.js" */
/** @typedef {"good" | "warning" | "bad" | "neutral"} Tone */

/**
 * `kind` is `number` (right-aligned), `wide` (takes the remaining width, and cuts its text),
 * `rest` (takes the remaining width) or `name` (cuts a long text).
 * `optional` columns are left out in a narrow window.
 * @template Row
 * @typedef {{title: string, cell: (row: Row) => Content, kind?: "number" | "wide" | "rest" | "name",
 *   optional?: boolean}} Column
 */

/**
 * @param {string} title
 * @param {{parents?: [string, string][], extra?: Content}} options `parents` are titles and links
 */
export function heading(title, { parents = [], extra } = {}) {
  return h(
    "div",
    { class: "heading" },
    parents.map(([name, href]) => h("a", { href, class: "parent" }, printable(name))),
    h("h1", { tabindex: -1 }, text(title)),
    extra,
  );
}

/**
 * @param {string} title
 * @param {Content[]} content
 */
export function section(title, ...content) {
  return h("section", { "data-key": title }, h("h2", {}, title), ...content);
}

/**
 * A click on a row follows its first link, and the arrow keys move between these links.
 * @template Row
 * @param {string} label
 * @param {Column<Row>[]} columns
 * @param {readonly Row[]} rows
 * @param {(row: Row) => string | number} key
 */
export function table(label, columns, rows, key) {
  /** @param {Column<Row>} column */
  const classes = ({ kind, optional }) => ({
    class: `${kind ?? ""} ${optional ? "optional" : ""}`,
  });
  /** @param {Row} row */
  const cells = (row) => columns.map((column) => h("td", classes(column), column.cell(row)));
  const titles = columns.map((column) =>
    h("th", { scope: "col", ...classes(column) }, column.title),
  );
  const body = rows.map((row) => h("tr", { "data-key": key(row) }, cells(row)));
  return h(
    "div",
    { class: "table", "data-key": label, role: "group", "aria-label": label, tabindex: 0 },
    h(
      "table",
      { "aria-label": label },
      h("thead", {}, h("tr", {}, titles)),
      h("tbody", { onclick: followRow }, body),
    ),
  );
}

/** @param {Event} event */
function followRow({ target }) {
  if (
    target instanceof Element &&
    !target.closest("a, button") &&
    getSelection()?.type !== "Range"
  ) {
    const first = target.closest("tr")?.querySelector("a");
    first?.focus({ preventScroll: true });
    first?.click();
  }
}

/**
 * @param {Content} label
 * @param {Tone} tone
 */
export function badge(label, tone = "neutral") {
  return h("span", { class: `badge ${tone}` }, label);
}

/**
 * Returns the name of an item in a list, as a link if the user may read the item.
 * @param {string} list the first part of the path
 * @param {{name: string, isReadable: boolean}} item
 */
export function itemLink(list, { name, isReadable }) {
  if (isReadable) return h("a", { href: link([list, name]) }, printable(name));
  return [printable(name), h("span", { class: "count" }, "no permission to read")];
}

/** @param {[string, Content, Content?][]} figures each with its title, value and a remark */
export function figures(figures) {
  const items = figures.map(([title, value, remark]) =>
    h(
      "div",
      {},
      h("dt", {}, title),
      h("dd", {}, value),
      remark && h("dd", { class: "muted" }, remark),
    ),
  );
  return h("dl", { class: "figures" }, items);
}

/** @param {[Content, Content][]} pairs those without a value are left out */
export function facts(pairs) {
  const items = pairs.map(
    ([name, value]) => value && h("div", {}, h("dt", {}, name), h("dd", {}, value)),
  );
  return h("dl", { class: "facts" }, items);
}

/**
 * @param {string} title
 * @param {Content} hint
 * @param {string} [command] that would fill the view
 */
export function empty(title, hint, command) {
  return h(
    "div",
    { class: "empty", "data-key": "empty" },
    h("strong", {}, title),
    h("p", {}, hint),
    command && h("code", {}, printable(command)),
  );
}

/**
 * Returns the message for an empty page of a list that has other pages.
 * @param {boolean} hasNext
 */
export function emptyPage(hasNext) {
  return empty("Nothing on this page", hasNext ? "The next may have more." : "The list ends here.");
}

/**
 * @param {Tone} tone
 * @param {Content[]} content
 */
export function notice(tone, ...content) {
  return h("p", { class: `notice ${tone}` }, ...content);
}

/**
 * Returns the message of a request that failed. Other errors are bugs, and are reported as such.
 * @param {unknown} error
 * @param {string} [consequence]
 */
export function failure(error, consequence = "") {
  if (!(error instanceof ApiError)) reportError(error);
  const title = error instanceof ApiError ? error.title : "The console has failed";
  const message = error instanceof Error ? error.message : String(error);
  return h(
    "p",
    { class: "notice bad", role: "alert", "data-key": "failure" },
    h("strong", {}, title),
    h("span", {}, text(message)),
    consequence && h("span", {}, consequence),
  );
}

export function loading() {
  return h("p", { class: "loading", "data-key": "loading" }, "Loading…");
}

/**
 * @param {string} label
 * @param {[string, string, boolean][]} tabs each with its title, its link, and whether it is shown
 */
export function tabs(label, tabs) {
  const links = tabs.map(([title, href, isCurrent]) =>
    h(
      "a",
      { href, id: `tab-${title.replaceAll(" ", "-")}`, "aria-current": isCurrent && "page" },
      title,
    ),
  );
  return h("nav", { class: "tabs", "aria-label": label }, links);
}

/**
 * Returns a link to another page of a list. Its id lets it keep the focus.
 * @param {string} title
 * @param {string | false} href false: there is no such page
 */
export function pageLink(title, href) {
  const state = href ? { href } : { role: "link", "aria-disabled": "true", tabindex: -1 };
  return h("a", { class: "button", id: `page-${title}`, "data-key": title, ...state }, title);
}

/**
 * @param {string} label
 * @param {HTMLElement} control
 */
export function field(label, control) {
  control.id ||= `field-${control.getAttribute("name")}`;
  return h("div", { class: "field" }, h("label", { for: control.id }, label), control);
}

/**
 * @param {string} name
 * @param {Attributes} attributes
 */
export function input(name, attributes = {}) {
  return h("input", { name, autocomplete: "off", spellcheck: "false", ...attributes });
}

/**
 * @param {string} name
 * @param {[string, string][]} options each with its value and title
 * @param {string | undefined} chosen
 */
export function select(name, options, chosen) {
  const items = options.map(([value, title]) =>
    h("option", { value, selected: value === chosen }, printable(title)),
  );
  return h("select", { name }, items);
}

/**
 * @param {() => void} submit
 * @param {Content[]} content
 */
export function form(submit, ...content) {
  /** @param {Event} event */
  const onsubmit = (event) => {
    event.preventDefault();
    submit();
  };
  return h("form", { class: "bar", onsubmit }, ...content);
}

/** @param {string} title */
export function submitButton(title) {
  return h("button", { type: "submit", id: "submit", class: "primary" }, title);
}

export function brand() {
  const logo = h("img", { src: "icon.svg", alt: "", width: 22, height: 22 });
  return h("div", { class: "brand" }, logo, "quorumlog");
}
