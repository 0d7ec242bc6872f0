/** The locks, semaphores and elections that have holders. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { number, plainWord } from "../lib/format.js";
import { byPrefix } from "../lib/live.js";
import { text } from "../lib/payload.js";
import { empty, heading } from "../lib/widgets.js";

/** @import {Lock} from "../lib/types.js" */

export const LOCKS_TABLE = "quorumlog-locks";

const SHOWN_HOLDERS = 5;

/** @type {import("../lib/widgets.js").Column<Lock>[]} */
const COLUMNS = [
  { title: "Name", kind: "name", cell: (lock) => text(lock.name) },
  { title: "Held by", kind: "wide", cell: (lock) => lines(lock, (holder) => text(holder.value)) },
  { title: "Token", kind: "number", cell: (lock) => lines(lock, (holder) => String(holder.token)) },
  { title: "Holders", kind: "number", cell: (lock) => number(lock.holder_count) },
  { title: "Waiting", kind: "number", cell: (lock) => number(lock.waiting) },
];

/** @type {import("../lib/page.js").View} */
export function locksView(page) {
  return [heading("Locks"), lockList(page, LOCKS_TABLE)];
}

/**
 * @param {import("../lib/page.js").Page} page
 * @param {string} table
 */
export function lockList(page, table) {
  const option = table === LOCKS_TABLE ? "" : ` --table ${plainWord(table)}`;
  return byPrefix(page, {
    label: "Locks",
    columns: COLUMNS,
    key: (lock) => lock.name,
    load: async () => {
      const { prefix, after } = page.query;
      const { locks, has_more } = await api.locks(page.signal, table, { prefix, after });
      return { rows: locks, next: has_more && locks.at(-1)?.name };
    },
    none: empty(
      "No lock is held",
      "Locks, semaphores and elections appear here while they have a holder.",
      `quorumlog lock backup${option} -- sleep 60`,
    ),
  });
}

/**
 * @param {Lock} lock
 * @param {(holder: Lock["holders"][number]) => import("../lib/dom.js").Content} line
 */
function lines({ holders }, line) {
  return holders.slice(0, SHOWN_HOLDERS).map((holder) => h("div", { class: "line" }, line(holder)));
}
