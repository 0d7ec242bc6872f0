/** The partitions of a topic: the leader, term and replicas of each Raft group. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { number } from "../lib/format.js";
import { filtered, live } from "../lib/live.js";
import { printable } from "../lib/payload.js";
import { allowed } from "../lib/permissions.js";
import { badge, figures } from "../lib/widgets.js";
import { nodeName } from "./cluster.js";

/** @import {Cluster, Partition} from "../lib/types.js" */

/** @type {Record<string, import("../lib/widgets.js").Tone>} */
const TONES = { in_sync: "good", behind: "warning", silent: "bad", closed: "bad" };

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
    replica_states.map(({ node, state, lag_records }) => {
      const remarks = [
        state !== "in_sync" && state,
        lag_records > 0 && `by ${number(lag_records)}`,
        !replicas.includes(node) && "joining",
        wanted.length > 0 && !wanted.includes(node) && "leaving",
      ];
      return { label: [nameOf(node), ...remarks].filter(Boolean).join(" "), state };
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
        cell: (row) => replicasOf(row).map(({ label, state }) => badge(label, TONES[state])),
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
    ];
  });
  return list.element;
}

/**
 * @param {Partition} partition
 * @param {number} value
 */
function offset({ exact }, value) {
  const remark = { class: "muted", title: "Not reported by the leader, so it may be outdated" };
  return exact ? number(value) : h("span", remark, `≈ ${number(value)}`);
}
