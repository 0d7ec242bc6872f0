/** One consumer group or queue: its lag, its members, and its position in each partition. */

import * as api from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { number, plural } from "../lib/format.js";
import { filtered, live } from "../lib/live.js";
import { link } from "../lib/page.js";
import { text } from "../lib/payload.js";
import { allowed, resource } from "../lib/permissions.js";
import { badge, empty, figures, heading, notice, table, tabs } from "../lib/widgets.js";
import { deadLettersTab, deadLetterTopic } from "./dead_letters.js";
import { age, deadLetters, deletedRecords, KINDS, lagCell, oldestS } from "./groups.js";
import { showReset } from "./reset.js";

/** @import {Page} from "../lib/page.js" */
/** @import {Group, GroupPartition} from "../lib/types.js" */
/** @import {Column} from "../lib/widgets.js" */

const MAX_NOTICES = 5;

/** @type {Column<Group["members"][number]>[]} */
const MEMBER_COLUMNS = [
  { title: "Client", kind: "name", cell: (member) => text(member.client) },
  { title: "Instance", kind: "name", cell: (member) => text(member.instance ?? "–") },
  { title: "Topics", kind: "wide", cell: (member) => text(member.topics.join(", ")) },
  { title: "Id", kind: "number", cell: (member) => String(member.id) },
];

/** @type {import("../lib/page.js").View} */
export async function groupView(page) {
  const group = await api.group(page.signal, page.name);
  const sources = await readableDeadLetters(page, group);
  const current = page.path[2] ?? "";
  /** @type {(title: string, path: string) => [string, string, boolean]} */
  const tab = (title, path) => [title, link(["groups", group.name, path]), current === path];
  const offered = [tab("Partitions", ""), tab("Members", "members")];
  if (sources.length) offered.push(tab("Dead letters", "dead-letters"));
  const views = {
    members: () => membersTab(page),
    "dead-letters": () => deadLettersTab(page, sources, group.kind),
  };
  const view = current === "members" || current === "dead-letters" ? views[current] : null;
  return [
    heading(group.name, {
      parents: [["Groups", link(["groups"])]],
      extra: badge(KINDS[group.kind]),
    }),
    tabs("Views of the group", offered),
    view ? view() : partitionsTab(page, group.kind),
  ];
}

/**
 * Returns the topics of a queue whose dead letters the user may read. The dead-letter topics of a
 * consumer group can have any name, so only the list tells that.
 * @param {Page} page
 * @param {Group} group
 */
async function readableDeadLetters({ signal }, group) {
  if (group.kind !== "queue") return Object.keys(group.dead_letters);
  const readable = [];
  for (const topic of topicsOf(group)) {
    const resource = `topic:${deadLetterTopic(topic, group.name)}`;
    if (await allowed(signal, ["read", resource])) readable.push(topic);
  }
  return readable;
}

/** @param {Group} group */
function topicsOf(group) {
  const own = Object.keys(group.dead_letters).map((topic) => deadLetterTopic(topic, group.name));
  return [...new Set(group.partitions.map((each) => each.topic))].filter(
    (topic) => !own.includes(topic),
  );
}

/** @param {Page} page */
function membersTab({ signal, name }) {
  const none = () =>
    empty("No members", "No process reads with this group now. Its positions remain.");
  return live(
    signal,
    () => api.group(signal, name),
    ({ members }) =>
      members.length ? table("Members", MEMBER_COLUMNS, members, (each) => each.id) : none(),
  ).element;
}

/**
 * @param {Page} page
 * @param {Group["kind"]} kind
 */
function partitionsTab(page, kind) {
  const { signal, name } = page;
  /** @type {Map<number | null, string>} */
  let clients = new Map();
  const outcome = h("div", { class: "stack", role: "status" });
  const draw = filtered(page, {
    label: "Partitions",
    hint: "Filter by topic or partition",
    columns: partitionColumns(kind, (row) => clients.get(row.member)),
    key: (row) => `${row.topic}/${row.partition}`,
    redraw: () => list.redraw(),
  });
  /** @param {string} message */
  const done = (message) => {
    update(outcome, notice("good", message));
    void list.refresh();
  };
  const load = () =>
    Promise.all([api.group(signal, name), allowed(signal, ["write", resource("group", name)])]);
  const list = live(signal, load, ([group, mayReset]) => {
    clients = new Map(group.members.map((member) => [member.id, member.client]));
    const onclick = () => showReset(signal, group, topicsOf(group), done);
    const reset = mayReset && h("button", { type: "button", onclick }, "Reset…");
    const none = empty("No positions", "The group has not read a partition yet.");
    const partitions = group.partitions.length ? draw(group.partitions, reset) : none;
    return [summary(group), outOfRangeNotice(group), stuckNotices(group), partitions];
  });
  return [outcome, list.element];
}

/** @param {Group} group */
function stuckNotices(group) {
  const stuck = group.partitions.flatMap(({ topic, partition, stuck }) =>
    stuck.slice(0, 1).map((record) => ({ place: `${topic}/${partition}`, ...record })),
  );
  return stuck.slice(0, MAX_NOTICES).map(({ place, offset, waited_s, reason }) => {
    const waited = ` is unfinished after ${age(waited_s)}: `;
    return notice("warning", `Record ${offset} of `, text(place), waited, text(reason));
  });
}

/** @param {Group} group */
function outOfRangeNotice(group) {
  const deleted = deletedRecords(group);
  const loss = `The group has lost ${plural(deleted, "unread record")} to retention or a deletion.`;
  const remedy =
    group.kind === "queue"
      ? "To accept that, run the command quorumlog queue accept-loss."
      : "Stop its members, and reset each partition that is out of range to Oldest.";
  return deleted > 0 && notice("warning", `${loss} ${remedy}`);
}

/** @param {Group} group */
function summary(group) {
  /** @type {Parameters<typeof figures>[0]} */
  const shown = [
    ["Lag in records", number(group.lag)],
    ["Oldest unfinished", age(oldestS(group))],
    ["Members", number(group.members.length)],
  ];
  if (group.kind === "queue" || Object.keys(group.dead_letters).length)
    shown.push(["Dead letters", number(deadLetters(group))]);
  const waiting = group.partitions.reduce((sum, each) => sum + each.waiting, 0);
  if (group.kind !== "queue" && waiting) shown.push(["Redriven, unfinished", number(waiting)]);
  const blocked = group.partitions.filter((each) => each.is_blocked).length;
  if (blocked) shown.push(["Blocked partitions", number(blocked)]);
  return figures(shown);
}

/**
 * @param {Group["kind"]} kind
 * @param {(row: GroupPartition) => string | undefined} clientOf
 * @returns {Column<GroupPartition>[]}
 */
function partitionColumns(kind, clientOf) {
  /** @type {(title: string, name: "end" | "delivered" | "waiting") => Column<GroupPartition>} */
  const count = (title, name) => ({
    title,
    kind: "number",
    optional: true,
    cell: (row) => number(row[name]),
  });
  /** @param {GroupPartition} row */
  const position = ({ topic, partition, position }) =>
    h(
      "a",
      { href: link(["topics", topic, "records"], { partition, from: position }) },
      number(position),
    );
  /** @type {Column<GroupPartition>} */
  const member = {
    title: "Member",
    kind: "name",
    optional: true,
    cell: (row) => text(clientOf(row) ?? "–"),
  };
  return [
    { title: "Topic", kind: "wide", cell: (row) => text(row.topic) },
    { title: "Partition", kind: "number", cell: (row) => String(row.partition) },
    ...(kind === "queue"
      ? [count("Delivered", "delivered"), count("Waiting", "waiting")]
      : [member]),
    { title: "Position", kind: "number", cell: position },
    count("End", "end"),
    { title: "Lag", kind: "number", cell: (row) => lagCell(row.lag, row.deleted) },
    { title: "Oldest", kind: "number", optional: true, cell: (row) => age(row.lag_s) },
  ];
}
