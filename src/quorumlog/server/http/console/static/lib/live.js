/** Parts of a view that keep themselves up to date. */

import { h, update } from "./dom.js";
import { number } from "./format.js";
import { ApiError } from "./http.js";
import { empty, emptyPage, failure, input, loading, pageLink, table } from "./widgets.js";

/** @import {Content} from "./dom.js" */
/** @import {Page} from "./page.js" */
/** @import {Column} from "./widgets.js" */

const REFRESH_MS = 2000;
/** After a request, the console rests this many times as long, so that it cannot load a node. */
const REST_FACTOR = 4;
const MAX_REST_MS = 10_000;
const PAGE_ROWS = 100;

/**
 * Returns an element that shows `draw(await load())`, again and again while the tab is visible.
 * @template Data
 * @param {AbortSignal} signal
 * @param {() => Promise<Data>} load
 * @param {(data: Data) => Content} draw
 */
export function live(signal, load, draw) {
  const element = h("div", { class: "stack" }, loading());
  /** @type {Data | undefined} */
  let data;
  /** @type {Content} */
  let problem;
  let newest = 0;
  const redraw = () => {
    if (problem || data !== undefined) update(element, problem, data !== undefined && draw(data));
  };
  const refresh = async () => {
    const request = ++newest;
    try {
      const loaded = await load();
      if (request !== newest) return;
      [data, problem] = [loaded, null];
    } catch (error) {
      if (signal.aborted || request !== newest) return;
      if (!(error instanceof ApiError && error.isTemporary)) data = undefined;
      problem = failure(error, data === undefined ? "" : "This view shows the last known state.");
    }
    redraw();
  };
  void repeat(signal, refresh);
  return { element, redraw, refresh };
}

/**
 * Returns an element that shows the result of `load`, or its failure.
 * @param {() => Promise<Content>} load
 */
export function once(load) {
  const element = h("div", { class: "stack" }, loading());
  void load()
    .catch(failure)
    .then((content) => update(element, content));
  return element;
}

/**
 * @param {AbortSignal} signal
 * @param {() => Promise<unknown>} work
 */
export async function repeat(signal, work) {
  while (!signal.aborted) {
    const startMs = performance.now();
    await work();
    const restMs = Math.min(REST_FACTOR * (performance.now() - startMs), MAX_REST_MS);
    await sleep(Math.max(REFRESH_MS, restMs));
    await visible();
  }
}

/** Waits until the user can see this tab. */
export async function visible() {
  while (document.hidden) {
    await new Promise((resolve) =>
      document.addEventListener("visibilitychange", resolve, { once: true }),
    );
  }
}

/** @param {number} delayMs */
export function sleep(delayMs) {
  return new Promise((resolve) => setTimeout(resolve, delayMs));
}

/**
 * Returns a function that draws rows as a table with a filter and pages. Both are in the address.
 * @template Row
 * @param {Page} page
 * @param {{label: string, columns: Column<Row>[], key: (row: Row) => string | number,
 *   words?: (row: Row) => string, hint: string, redraw: () => void}} options `words` is what the
 *   filter searches, by default the key
 * @returns {(rows: readonly Row[], action?: Content) => HTMLElement[]}
 */
export function filtered(page, { label, columns, key, words, hint, redraw }) {
  /** @param {import("./page.js").Query} changes */
  const change = (changes) => {
    page.remember(changes);
    redraw();
  };
  const filter = input("filter", {
    type: "search",
    value: page.query.filter,
    placeholder: hint,
    "aria-label": hint,
    oninput: () => change({ filter: filter.value, page: null }),
  });
  const pager = h("div", { class: "pager" });
  const bar = h("div", { class: "bar", "data-key": `filter ${label}` }, filter, pager);
  return (rows, action) => {
    const wanted = filter.value.trim().toLowerCase();
    const found = rows.filter((row) => `${(words ?? key)(row)}`.toLowerCase().includes(wanted));
    const pages = Math.ceil(found.length / PAGE_ROWS);
    const at = Math.max(1, Math.min(Math.trunc(Number(page.query.page)) || 1, pages));
    const first = (at - 1) * PAGE_ROWS;
    const shown = found.slice(first, first + PAGE_ROWS);
    /** @type {(title: string, to: number) => Content} */
    const turn = (title, to) => {
      const exists = to >= 1 && to <= pages;
      const onclick = () => exists && change({ page: to });
      return h("button", { type: "button", "aria-disabled": !exists && "true", onclick }, title);
    };
    const range =
      pages > 1 ? `${number(first + 1)}–${number(first + shown.length)}` : number(found.length);
    update(
      pager,
      h(
        "span",
        { class: "muted" },
        `${range} of ${number(pages > 1 ? found.length : rows.length)}`,
      ),
      pages > 1 && [turn("Previous", at - 1), turn("Next", at + 1)],
      action,
    );
    return [bar, shown.length ? table(label, columns, shown, key) : noMatch()];
  };
}

/**
 * Returns a live table of all items with a name, with a filter.
 * @template {{name: string}} Row
 * @param {Page} page
 * @param {{label: string, columns: Column<Row>[], none: Content, load: () => Promise<Row[]>}} options
 */
export function byName(page, { label, columns, none, load }) {
  const hint = `Filter ${label.toLowerCase()}`;
  const redraw = () => list.redraw();
  const draw = filtered(page, { label, hint, columns, key: (row) => row.name, redraw });
  const list = live(page.signal, load, (rows) => (rows.length ? draw(rows) : none));
  return list.element;
}

/**
 * Returns a live table of items that the node filters by the beginning of their names, and returns
 * in pages. The address has the `prefix`, and in `after` where the page begins.
 * @template Row
 * @param {Page} page
 * @param {{label: string, columns: Column<Row>[], key: (row: Row) => string, none: Content,
 *   load: () => Promise<{rows: Row[], next?: string | false | null}>}} options `next` is the
 *   `after` of the next page
 */
export function byPrefix(page, { label, columns, key, none, load }) {
  const hint = `Filter ${label.toLowerCase()} by prefix`;
  const prefix = input("prefix", {
    type: "search",
    value: page.query.prefix,
    placeholder: hint,
    "aria-label": hint,
    oninput: () => {
      page.remember({ prefix: prefix.value, after: null });
      void list.refresh();
    },
  });
  const pager = h("div", { class: "pager" });
  const list = live(page.signal, load, ({ rows, next }) => {
    const first = Boolean(page.query.after) && page.link({ after: null });
    const further = next ? page.link({ after: next }) : false;
    update(pager, (first || further) && [pageLink("First", first), pageLink("Next", further)]);
    if (rows.length) return table(label, columns, rows, key);
    if (first || further) return emptyPage(Boolean(further));
    return page.query.prefix ? noMatch() : none;
  });
  return [h("div", { class: "bar" }, prefix, pager), list.element];
}

function noMatch() {
  return empty("Nothing matches the filter", "Change it, or clear it with Escape.");
}
