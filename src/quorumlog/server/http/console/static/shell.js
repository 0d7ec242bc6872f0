/** The frame around the views: the navigation, the user, and the view that the address names. */

import { showDialog } from "./lib/dialogs.js";
import { h, update } from "./lib/dom.js";
import { time } from "./lib/format.js";
import { ApiError, hasToken } from "./lib/http.js";
import { icon } from "./lib/icons.js";
import { repeat, sleep } from "./lib/live.js";
import { link, Page } from "./lib/page.js";
import { printable, text } from "./lib/payload.js";
import { decide, whoami } from "./lib/permissions.js";
import { themeSwitch } from "./lib/theme.js";
import { brand, empty, failure, heading, loading } from "./lib/widgets.js";
import { clientsView } from "./views/clients.js";
import { clusterView } from "./views/cluster.js";
import { groupView } from "./views/group.js";
import { groupsView } from "./views/groups.js";
import { LOCKS_TABLE, locksView } from "./views/locks.js";
import { storesView, storeView } from "./views/streams.js";
import { tablesView, tableView } from "./views/tables.js";
import { topicView } from "./views/topic.js";
import { topicsView } from "./views/topics.js";

/** @import {View} from "./lib/page.js" */
/** @import {Need} from "./lib/permissions.js" */
/** @import {Identity} from "./lib/types.js" */

/**
 * `item` is the view of a path with a name. An area is offered unless the user lacks its `need`.
 * @type {{path: Parameters<typeof icon>[0], title: string, view: View, item?: View, need?: Need}[]}
 */
const AREAS = [
  { path: "cluster", title: "Cluster", view: clusterView, need: ["describe", "cluster"] },
  { path: "topics", title: "Topics", view: topicsView, item: topicView },
  { path: "groups", title: "Groups", view: groupsView, item: groupView },
  { path: "streams", title: "Event streams", view: storesView, item: storeView },
  { path: "tables", title: "Tables", view: tablesView, item: tableView },
  { path: "locks", title: "Locks", view: locksView, need: ["read", `table:${LOCKS_TABLE}`] },
  { path: "clients", title: "Clients", view: clientsView, need: ["manage", "cluster"] },
];

const RETRY_MS = 2000;

export class Shell {
  #navigation = h("nav", { "aria-label": "Console" });
  #user = h("div", { class: "account" });
  #main = h("main");
  #signal;
  #signOut;
  #offered = AREAS;
  #page = new Page(location.hash);
  #details = new AbortController();
  /** What had the focus when a view began to load. @type {Element | null} */
  #focused = null;

  /**
   * @param {AbortSignal} signal ends the shell
   * @param {() => void} signOut forgets the token, and asks for one
   */
  constructor(signal, signOut) {
    this.#signal = signal;
    this.#signOut = signOut;
    signal.addEventListener("abort", () => this.#page.leave());
  }

  /** Loads who the user is, and what the navigation offers. */
  async identify() {
    const identity = await whoami(this.#signal);
    const guarded = AREAS.filter((area) => area.need);
    const answers = await decide(
      this.#signal,
      guarded.flatMap(({ need }) => (need ? [need] : [])),
    );
    this.#offered = AREAS.filter((area) => answers[guarded.indexOf(area)] ?? true);
    update(this.#user, account(identity, this.#signOut));
    this.#drawNavigation();
    return identity;
  }

  show() {
    const signal = this.#signal;
    const skip = { type: "button", class: "skip", onclick: () => this.#focusHeading() };
    const header = h(
      "header",
      {},
      h("button", skip, "Skip to the content"),
      brand(),
      this.#navigation,
    );
    header.append(h("div", { class: "account" }, this.#user, themeSwitch()));
    document.body.replaceChildren(h("div", { class: "shell" }, header, this.#main));
    addEventListener("hashchange", () => this.#follow(), { signal });
    addEventListener("reloadview", () => this.#load(), { signal });
    void this.#load();
    // The views show a failure of the node.
    void repeat(signal, () => this.identify().catch(() => null));
  }

  #follow() {
    const next = new Page(location.hash);
    if (next.link() === this.#page.link()) void this.#open(next.open, !this.#page.open);
    else void this.#load();
  }

  async #load() {
    if (!new Page(location.hash).path.length) {
      history.replaceState(null, "", link([this.#offered[0]?.path ?? ""]));
    }
    const [before, page] = [this.#page, new Page(location.hash)];
    before.leave();
    this.#page = page;
    this.#drawNavigation();
    const area = AREAS.find((each) => each.path === page.path[0]);
    const title = page.name || area?.title || "Not found";
    document.title = `${printable(title)} · quorumlog`;
    const isSameItem = before.path[0] === page.path[0] && before.name === page.name;
    if (!this.#main.inert) this.#focused = document.activeElement;
    // The previous view stays visible, but its requests and its address have ended.
    this.#main.inert = isSameItem && this.#main.hasChildNodes();
    if (!this.#main.inert) this.#main.replaceChildren(heading(title), loading());
    const content = await this.#content(page, title, page.name ? area?.item : area?.view);
    if (page.signal.aborted) return;
    const hasLostFocus = document.activeElement === document.body;
    const active = hasLostFocus ? this.#focused : document.activeElement;
    const hasStayed = active === this.#focused;
    const movesFocus = this.#main.contains(active) || (!isSameItem && hasStayed);
    this.#main.inert = false;
    this.#main.replaceChildren();
    update(this.#main, content);
    if (movesFocus) this.#focusHeading();
    if (isSameItem && active?.id) this.#restoreFocus(page, active.id);
    void this.#open(page.open, false);
  }

  /**
   * @param {Page} page
   * @param {string} title
   * @param {View | undefined} view
   */
  async #content(page, title, view) {
    if (!view) return [heading(title), empty("No such view", "Check the address.")];
    try {
      return await view(page);
    } catch (error) {
      if (error instanceof ApiError && error.isTemporary) {
        void sleep(RETRY_MS).then(() => (page.signal.aborted ? undefined : this.#load()));
      }
      return [heading(title), failure(error)];
    }
  }

  /**
   * A control that has loaded the view with other settings keeps the focus, also if it appears later.
   * @param {Page} page
   * @param {string} id
   */
  #restoreFocus(page, id) {
    const restore = () => {
      const control = document.getElementById(id);
      if (control && document.activeElement?.matches("h1")) control.focus({ preventScroll: true });
      if (control) observer.disconnect();
    };
    const observer = new MutationObserver(restore);
    observer.observe(this.#main, { childList: true, subtree: true });
    page.signal.addEventListener("abort", () => observer.disconnect());
    restore();
  }

  #focusHeading() {
    this.#main.querySelector("h1")?.focus();
  }

  /**
   * Shows the details of an item of the view, or closes them.
   * @param {string} item
   * @param {boolean} isFromView whether the previous entry of the history is the view without them
   */
  async #open(item, isFromView) {
    const page = this.#page;
    this.#details.abort();
    this.#details = new AbortController();
    page.open = item;
    if (!item || !page.details) return;
    const signal = AbortSignal.any([page.signal, this.#details.signal]);
    const { dialog, heading, body } = showDialog(signal, "drawer", "Details", loading());
    dialog.addEventListener("close", () => {
      if (signal.aborted) return;
      page.open = "";
      if (isFromView) history.back();
      else page.remember({});
    });
    try {
      const { title, content } = await page.details(item, signal);
      update(heading, title);
      update(body, content);
    } catch (error) {
      update(body, failure(error));
    }
  }

  #drawNavigation() {
    const links = this.#offered.map(({ path, title }) => {
      const state = { "data-key": path, "aria-current": path === this.#page.path[0] && "page" };
      return h("a", { href: link([path]), ...state }, icon(path), title);
    });
    update(this.#navigation, links);
  }
}

/**
 * @param {Identity} identity
 * @param {() => void} signOut
 */
function account({ principal, permissions, expires_ms }, signOut) {
  if (!permissions) return h("span", { class: "muted" }, "Permissions are off");
  const title = expires_ms ? `The token expires at ${time(expires_ms)}` : null;
  return [
    h(
      "div",
      { title },
      h("span", { class: "muted" }, "Signed in as "),
      h("strong", {}, text(principal)),
    ),
    h("button", { type: "button", onclick: signOut }, hasToken() ? "Sign out" : "Sign in"),
  ];
}
