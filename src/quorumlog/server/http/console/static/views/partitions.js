/** The partitions of a topic: the leader, term and replicas of each Raft group. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { number, time } from "../lib/format.js";
import { filtered, live } from "../lib/live.js";
import { printable, text } from "../lib/payload.js";
import { allowed } from "../lib/permissions.js";
import { badge, figures, section, table } from "../lib/widgets.js";
import { nodeName } from "./cluster.js";

/** @import {Cluster, OpenTransaction, Partition} from "../lib/types.js" */

/** @type {Record<string, import("../lib/widgets.js").Tone>} */
const TONES = { in_sync: "good", behind: "warning", silent: "bad", closed: "bad" };

const MAX_TRANSACTIONS = 20;

/** @type {import("../lib/widgets.js").Column<OpenTransaction & {partition: number}>[]} */
const TRANSACTION_COLUMNS = [
  { title: "Partition", kind: "number", cell: (row) => String(row.partition) },
  { title: "Open since", cell: (row) => time(row.began_ms) },
  { title: "Waiting records", kind: "number", cell: (row) => number(row.waiting_records) },
  {
    title: "Transactional id",
    kind: "rest",
    cell: ({ transactional_id: id }) =>
      id ? text(id) : h("span", { class: "muted" }, "not known, or you may not see it"),
  },
];

/** @type {import("./topic.js").Tab} */
export function partitionsTab(page) {
  const { signal } = page;
  /** @type {Cluster | null} */
  let cluster = null;
  /** @param {string} node */
  const nameOf = (node) => printable(nodeName(cluster, node));
  /** @param {Partition} partition */
  const leaderOf = ({ leader }) => (leader ? nameOf(leader) : "none");
  /** @param {Partition} partition */
  const replicasOf = ({ replicas, wanted, replica_states }) =>
    replica_states.map(({ node, state, lag_records, reason }) => {
      const remarks = [
        state !== "in_sync" && state,
        lag_records > 0 && `by ${number(lag_records)}`,
        !replicas.includes(node) && "joining",
        wanted.length > 0 && !wanted.includes(node) && "leaving",
        state !== "closed" && reason && `(${printable(reason)})`,
      ];
      const tone = state === "in_sync" && reason ? "warning" : TONES[state];
      return { label: [nameOf(node), ...remarks].filter(Boolean).join(" "), tone };
    });
  const draw = filtered(page, {
    label: "Partitions",
    hint: "Filter by number, leader or state",
    key: (/** @type {Partition} */ row) => row.partition,
    words: (row) =>
      `${row.partition} ${leaderOf(row)} ${row.replica_states.map((each) => each.state)}`,
    redraw: () => list.redraw(),
    columns: [
      { title: "Partition", kind: "number", cell: (row) => String(row.partition) },
      { title: "Leader", cell: (row) => (row.leader ? leaderOf(row) : badge("none", "bad")) },
      { title: "Term", kind: "number", cell: (row) => number(row.term) },
      {
        title: "Replicas",
        kind: "rest",
        cell: (row) => replicasOf(row).map(({ label, tone }) => badge(label, tone)),
      },
      { title: "Start", kind: "number", cell: (row) => offset(row, row.log_start_offset) },
      { title: "End", kind: "number", cell: (row) => offset(row, row.high_watermark) },
    ],
  });
  const load = async () => {
    cluster = (await allowed(signal, ["describe", "cluster"])) ? await api.cluster(signal) : null;
    return (await api.topic(signal, page.name)).partitions;
  };
  const list = live(signal, load, (partitions) => {
    const led = [...Map.groupBy(partitions, leaderOf)].sort(([a], [b]) => a.localeCompare(b));
    const offsets = partitions.reduce(
      (sum, row) => sum + row.high_watermark - row.log_start_offset,
      0,
    );
    /** @type {Parameters<typeof figures>[0]} */
    const leaders = led.map(([name, rows]) => [
      rows[0]?.leader ? `Led by ${name}` : "Without a leader",
      number(rows.length),
    ]);
    return [
      figures([["Offsets in all partitions", number(offsets)], ...leaders]),
      ...draw(partitions),
      ...openTransactions(partitions),
    ];
  });
  return list.element;
}

/**
 * Returns the oldest transactions that hold readers back. They come last in the view, because short
 * ones appear and disappear with each refresh.
 * @param {Partition[]} partitions
 */
function openTransactions(partitions) {
  const rows = partitions
    .flatMap(({ partition, open_transaction: open }) => (open ? [{ partition, ...open }] : []))
    .sort((a, b) => a.began_ms - b.began_ms)
    .slice(0, MAX_TRANSACTIONS);
  if (rows.length === 0) return [];
  const title = "Oldest open transactions";
  const command = "quorumlog transaction abort ID";
  const advice = h(
    "p",
    { class: "muted" },
    "Readers wait until these end. If a producer will never commit, this discards its records: ",
    h("code", {}, command),
  );
  return [
    section(
      title,
      table(title, TRANSACTION_COLUMNS, rows, (row) => row.partition),
      advice,
    ),
  ];
}

/**
 * @param {Partition} partition
 * @param {number} value
 */
function offset({ exact }, value) {
  const remark = { class: "muted", title: "Not reported by the leader, so it may be outdated" };
  return exact ? number(value) : h("span", remark, `≈ ${number(value)}`);
}
