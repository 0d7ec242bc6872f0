/** The list of consumer groups and queues. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { duration, number } from "../lib/format.js";
import { byName } from "../lib/live.js";
import { text } from "../lib/payload.js";
import { withReadable } from "../lib/permissions.js";
import { badge, empty, heading, itemLink } from "../lib/widgets.js";

/** @import {Group, GroupSummary} from "../lib/types.js" */
/** @typedef {GroupSummary & {isReadable: boolean, details?: Group}} Row */

/** The lag of a group costs requests to the leaders of its partitions, so only this many of the
 * groups that match the filter show it. */
const DESCRIBED_GROUPS = 20;

/** Kafka's clients may choose these ids, but a browser cannot put them into a path. */
const WITHOUT_PATH = ["", ".", ".."];

export const KINDS = { consumer: "consumer group", queue: "queue" };

/** @type {import("../lib/widgets.js").Column<Row>[]} */
const COLUMNS = [
  { title: "Group", kind: "wide", cell: nameCell },
  { title: "Kind", optional: true, cell: (row) => KINDS[row.kind] },
  { ...figure("Members", (group) => number(group.members.length)), optional: true },
  figure("Lag", (group) => lagCell(group.lag, deletedRecords(group))),
  { ...figure("Oldest", (group) => age(oldestS(group))), optional: true },
  figure(
    "Dead letters",
    (group) => deadLetters(group) > 0 && badge(number(deadLetters(group)), "warning"),
  ),
];

/** @type {import("../lib/page.js").View} */
export function groupsView(page) {
  const load = async () => {
    /** @type {Row[]} */
    const rows = await withReadable(page.signal, "group", await api.groups(page.signal));
    const wanted = page.query.filter?.trim().toLowerCase() ?? "";
    const shown = rows.filter((row) => row.isReadable && row.name.toLowerCase().includes(wanted));
    for (const row of shown.slice(0, DESCRIBED_GROUPS)) {
      if (WITHOUT_PATH.includes(row.name)) continue;
      // The view of the group shows the reason of a failure.
      row.details = await api.group(page.signal, row.name).catch(() => undefined);
    }
    return rows;
  };
  const none = empty(
    "No groups",
    "A consumer group or a queue appears with its first member.",
    "quorumlog consume orders --group billing",
  );
  return [heading("Groups"), byName(page, { label: "Groups", columns: COLUMNS, none, load })];
}

/** @param {Row} row */
function nameCell(row) {
  if (!WITHOUT_PATH.includes(row.name)) return itemLink("groups", row);
  return [text(row.name), h("span", { class: "count" }, "see quorumlog group describe")];
}

/** @param {Group} group */
export function deadLetters(group) {
  return Object.values(group.dead_letters).reduce((sum, count) => sum + count, 0);
}

/** @param {Group} group */
export function deletedRecords(group) {
  return group.partitions.reduce((sum, each) => sum + each.deleted, 0);
}

/**
 * Deleted records are no lag, so the number alone would look healthy.
 * @param {number} lag
 * @param {number} deleted
 */
export function lagCell(lag, deleted) {
  return deleted ? [badge("out of range", "warning"), ` ${number(lag)}`] : number(lag);
}

/** @param {Group} group */
export function oldestS(group) {
  return group.partitions.reduce((oldest, each) => Math.max(oldest, each.lag_s), 0);
}

/** @param {number} seconds */
export function age(seconds) {
  return duration(Math.round(seconds));
}

/**
 * @param {string} title
 * @param {(group: Group) => import("../lib/dom.js").Content} cell
 * @returns {import("../lib/widgets.js").Column<Row>}
 */
function figure(title, cell) {
  const unknown = () =>
    h("span", { class: "muted", title: "Open the group, or filter the list" }, "?");
  return { title, kind: "number", cell: ({ details }) => (details ? cell(details) : unknown()) };
}
