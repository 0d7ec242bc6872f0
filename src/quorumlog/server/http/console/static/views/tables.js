/** Tables, their keys, and the history of a key. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { commandLine, duration, number } from "../lib/format.js";
import { byName, byPrefix, once } from "../lib/live.js";
import { link } from "../lib/page.js";
import { text, viewer } from "../lib/payload.js";
import { withReadable } from "../lib/permissions.js";
import { SIZE, TIME, VALUE } from "../lib/records.js";
import { badge, empty, facts, heading, itemLink, section, table, tabs } from "../lib/widgets.js";
import { lockList } from "./locks.js";

/** @import {Page, View} from "../lib/page.js" */
/** @import {Change, Entry} from "../lib/types.js" */
/** @import {Column} from "../lib/widgets.js" */

const HISTORY_CHANGES = 20;

/** @type {Column<Change>[]} */
const HISTORY_COLUMNS = [
  { title: "Revision", kind: "number", cell: (change) => number(change.revision) },
  TIME,
  {
    ...VALUE,
    cell: (change) =>
      change.is_deleted ? badge(change.is_expired ? "expired" : "deleted") : VALUE.cell(change),
  },
];

/** @type {View} */
export function tablesView(page) {
  const list = byName(page, {
    label: "Tables",
    load: async () => {
      const tables = await api.tables(page.signal);
      return withReadable(
        page.signal,
        "table",
        tables.filter((each) => !each.is_internal),
      );
    },
    columns: [{ title: "Table", kind: "wide", cell: (each) => itemLink("tables", each) }],
    none: empty(
      "No tables",
      "The first write creates a table.",
      "quorumlog kv put settings colour blue",
    ),
  });
  return [heading("Tables"), list];
}

/** @type {View} */
export function tableView(page) {
  const showsLocks = page.path[2] === "locks";
  return [
    heading(page.name, { parents: [["Tables", link(["tables"])]] }),
    tabs("Views of the table", [
      ["Keys", link(["tables", page.name]), !showsLocks],
      ["Locks", link(["tables", page.name, "locks"]), showsLocks],
    ]),
    showsLocks ? lockList(page, page.name) : keyList(page),
  ];
}

/** @param {Page} page */
function keyList(page) {
  page.details = (key, signal) => details(signal, page.name, key);
  /** @param {Entry} entry */
  const open = ({ key }) => h("a", { href: page.link({ open: key }) }, text(key));
  /** @type {Column<Entry>[]} */
  const columns = [
    { title: "Key", kind: "name", cell: open },
    VALUE,
    { title: "Expires", optional: true, cell: expiry },
    { title: "Revision", kind: "number", optional: true, cell: (entry) => number(entry.revision) },
    SIZE,
  ];
  return byPrefix(page, {
    label: "Keys",
    columns,
    key: (entry) => entry.key,
    load: async () => {
      const { prefix, after } = page.query;
      const { entries, has_more } = await api.entries(page.signal, page.name, { prefix, after });
      return { rows: entries, next: has_more && entries.at(-1)?.key };
    },
    none: empty(
      "No keys",
      "This table is empty.",
      commandLine("quorumlog kv put", [page.name, "KEY", "VALUE"]),
    ),
  });
}

/** @param {Entry} entry */
function expiry({ lease, expires_in_s }) {
  if (lease !== null) return `with lease ${lease}`;
  return expires_in_s !== null && `in ${duration(Math.ceil(expires_in_s))}`;
}

/**
 * @param {AbortSignal} signal
 * @param {string} name of the table
 * @param {string} key
 */
async function details(signal, name, key) {
  const entry = await api.entry(signal, name, key);
  const history = once(async () => {
    const changes = await api.history(signal, name, { key, limit: HISTORY_CHANGES });
    return table("Changes", HISTORY_COLUMNS, changes, (change) => change.revision);
  });
  const content = [
    facts([
      ["Revision", number(entry.revision)],
      ["Created in revision", number(entry.created_revision)],
      ["Expires", expiry(entry)],
      ["Fencing token", entry.fencing_token !== null && String(entry.fencing_token)],
    ]),
    viewer("Value", entry.value),
    section("Latest changes", history),
  ];
  return { title: text(key), content };
}
