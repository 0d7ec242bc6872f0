/**
 * The address of a view: `#/topics/orders/records?partition=1&open=1:42`. The path chooses the
 * view, the query has its settings, and `open` names the item whose details are shown.
 */

/** @import {Content} from "./dom.js" */
/** @typedef {Record<string, string | number | null | undefined>} Query An empty value is left out. */
/** @typedef {{title: Content, content: Content}} Details */
/** @typedef {(page: Page) => Content | Promise<Content>} View */

/**
 * @param {string[]} path
 * @param {Query} query
 */
export function link(path, query = {}) {
  return `#/${path.map(encodeURIComponent).join("/")}${queryText(query)}`;
}

/** @param {Query} query */
export function queryText(query) {
  const given = Object.entries(query).map(([name, value]) => [name, String(value ?? "")]);
  const text = new URLSearchParams(given.filter(([, value]) => value)).toString();
  return text && `?${text}`;
}

/** One visit of a view. Its `signal` ends the requests and timers when the user leaves. */
export class Page {
  #visit = new AbortController();
  signal = this.#visit.signal;

  /**
   * Loads the details of an item. A view with such items sets it.
   * @type {((item: string, signal: AbortSignal) => Promise<Details>) | null}
   */
  details = null;

  /** @param {string} hash */
  constructor(hash) {
    const [, path = "", query = ""] = /^#?\/?([^?]*)\??(.*)$/s.exec(hash) ?? [];
    const { open = "", ...settings } = Object.fromEntries(new URLSearchParams(query));
    this.path = path.split("/").filter(Boolean).map(decoded);
    /** @type {Record<string, string>} */
    this.query = settings;
    this.open = open;
  }

  /** The name of the topic, table or group. */
  get name() {
    return this.path[1] ?? "";
  }

  /**
   * Returns the address of this view with other settings.
   * @param {Query} changes
   */
  link(changes = {}) {
    return link(this.path, { ...this.query, ...changes });
  }

  /**
   * Shows this view with other settings, or loads it again if they are the same.
   * @param {Query} changes
   */
  go(changes) {
    if (this.link(changes) === this.link()) dispatchEvent(new Event("reloadview"));
    else location.hash = this.link(changes);
  }

  /**
   * Puts settings that the view has applied by itself into the address.
   * @param {Query} changes
   */
  remember(changes) {
    history.replaceState(null, "", this.link(changes));
    this.query = new Page(location.hash).query;
  }

  leave() {
    this.#visit.abort();
  }
}

/** @param {string} segment */
function decoded(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment;
  }
}
