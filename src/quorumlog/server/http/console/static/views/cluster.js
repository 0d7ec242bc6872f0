/** The nodes and their usage, the Raft group of the metadata, gossip, and what needs an operator. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { duration, number, size, time } from "../lib/format.js";
import { live } from "../lib/live.js";
import { printable, text } from "../lib/payload.js";
import { rateColumns, rateFigures } from "../lib/rates.js";
import { badge, figures, heading, notice, section, table } from "../lib/widgets.js";

/** @import {Cluster, ClusterNode, Member, Problem} from "../lib/types.js" */
/** @import {Column, Tone} from "../lib/widgets.js" */

/** @type {Record<string, Tone>} */
const GOSSIP_TONES = { alive: "good", suspect: "warning", failed: "bad" };

/** @type {Column<Member>[]} */
const MEMBER_COLUMNS = [
  { title: "Member", kind: "name", cell: (member) => text(member.name) },
  { title: "State", cell: (member) => badge(member.state, GOSSIP_TONES[member.state]) },
  { title: "Kind", cell: (member) => printable(member.kind) },
  { title: "Id", optional: true, cell: (member) => text(member.id) },
  {
    title: "Compared with the metadata",
    kind: "wide",
    cell: ({ difference }) =>
      difference ? text(difference) : h("span", { class: "muted" }, "same"),
  },
];

/** @type {Column<ClusterNode>[]} */
const USAGE_COLUMNS = [
  { title: "Node", kind: "wide", cell: (node) => text(node.name || node.id) },
  {
    title: "Stored",
    kind: "number",
    cell: ({ stored_bytes }) => (stored_bytes === null ? "?" : size(stored_bytes)),
  },
  {
    title: "Disk free",
    kind: "number",
    cell: ({ free_bytes: free, disk_bytes: all }) =>
      free === null || !all ? "?" : [size(free), h("span", { class: "count" }, `of ${size(all)}`)],
  },
  ...rateColumns({ hasCharts: true }),
];

/** @type {import("../lib/page.js").View} */
export function clusterView({ signal }) {
  const load = () => Promise.all([api.cluster(signal), api.members(signal)]);
  const { element } = live(signal, load, ([cluster, members]) => [
    h("div", { class: "stack", role: "status" }, problems(cluster)),
    summary(cluster),
    origin(cluster),
    section(
      "Nodes",
      table("Nodes", nodeColumns(cluster), sorted(cluster.nodes), (node) => node.id),
    ),
    section(
      "Usage",
      rateFigures(cluster.nodes.map((node) => node.rates)),
      table("Usage", USAGE_COLUMNS, sorted(cluster.nodes), (node) => node.id),
    ),
    section("Raft group of the metadata", raft(cluster)),
    section(
      "Gossip",
      table("Members", MEMBER_COLUMNS, sorted(members), (each) => each.id + each.name),
    ),
    h("p", { class: "muted" }, "Cluster id ", text(cluster.cluster_id)),
  ]);
  return [heading("Cluster"), element];
}

/** @param {Cluster} cluster */
function origin({ restored }) {
  return (
    restored &&
    h(
      "p",
      { class: "muted" },
      `Restored ${time(restored.restore_ms)} from backups of cluster `,
      text(restored.cluster_id),
      `, made ${time(restored.backup_ms)}`,
    )
  );
}

/**
 * @param {Cluster | null} cluster null: the user may not see it
 * @param {string} id
 */
export function nodeName(cluster, id) {
  const workers = cluster?.nodes.flatMap((node) => (node.workers.length ? node.workers : [node]));
  return workers?.find((node) => node.id === id)?.name || id;
}

/** @param {Cluster} cluster */
function summary(cluster) {
  const nodes = cluster.nodes.filter((node) => node.standing !== "removed");
  const alive = nodes.filter((node) => node.state === "alive").length;
  const { partitions_under_replicated: behind, partitions_moving: moving } = cluster;
  /** @type {(count: number, tone: Tone) => HTMLElement} */
  const alarming = (count, tone) =>
    h("span", { class: count > 0 && `toned ${tone}` }, number(count));
  const unknown = cluster.partitions_unknown > 0 && `${number(cluster.partitions_unknown)} unknown`;
  return figures([
    ["Nodes alive", `${alive} of ${nodes.length}`, nodes.length === 2 && "both are needed"],
    ["Topics", number(cluster.topics)],
    ["Partitions", number(cluster.partitions), moving > 0 && `${number(moving)} moving`],
    ["Without a leader", alarming(cluster.partitions_without_leader, "bad")],
    ["Under-replicated", behind === null ? "unknown" : alarming(behind, "warning"), unknown],
  ]);
}

/**
 * @param {Cluster} cluster
 * @returns {Column<ClusterNode>[]}
 */
function nodeColumns(cluster) {
  /** @param {ClusterNode} node */
  const states = (node) => [
    badge(node.state, GOSSIP_TONES[node.state]),
    node.standing !== "active" && badge(node.standing || "joining", "warning"),
    node.workers.length > 0 && workersBadge(node.workers),
  ];
  /** @param {ClusterNode} node */
  const inSync = (node) => (node.replicas_in_sync === null ? "?" : number(node.replicas_in_sync));
  return [
    { title: "Node", kind: "name", cell: (node) => text(node.name || node.id) },
    { title: "State", cell: states },
    { title: "Role", cell: (node) => (node.id === cluster.leader ? "leader" : node.role) },
    { title: "Address", optional: true, cell: (node) => text(node.address) },
    { title: "Rack", optional: true, cell: (node) => text(node.rack || "–") },
    { title: "TLS", optional: true, cell: (node) => node.tls_mode || "off" },
    { title: "Version", optional: true, cell: (node) => printable(node.version) },
    { title: "Leads", kind: "number", cell: (node) => number(node.leads) },
    {
      title: "In sync",
      kind: "number",
      cell: (node) => `${inSync(node)} of ${number(node.replicas)}`,
    },
    { title: "Lag", kind: "number", cell: (node) => number(node.lag_records) },
  ];
}

/** @param {ClusterNode[]} workers */
function workersBadge(workers) {
  const alive = workers.filter((worker) => worker.state === "alive").length;
  const tone = GOSSIP_TONES[alive === workers.length ? "alive" : "suspect"];
  return badge(`${alive} of ${workers.length} workers`, tone);
}

/** @param {Cluster} cluster */
function raft(cluster) {
  return figures([
    ["Leader", cluster.leader ? text(nodeName(cluster, cluster.leader)) : badge("none", "bad")],
    ["Term", number(cluster.term)],
    ["Commit index", number(cluster.commit_index)],
    ["Voters", number(cluster.nodes.filter((node) => node.role === "voter").length)],
    ["Reported by", text(nodeName(cluster, cluster.node_id))],
  ]);
}

/**
 * @template {{name: string}} Item
 * @param {Item[]} items
 */
function sorted(items) {
  return items.toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
}

/** @param {Cluster} cluster */
function problems(cluster) {
  return [
    ...cluster.problems.map(problem),
    ...cluster.nodes.flatMap(warningsOf).map((line) => line && notice("warning", text(line))),
  ];
}

/** @param {Problem} problem */
function problem({ severity, message, action }) {
  const isCritical = severity === "critical";
  return notice(
    isCritical ? "bad" : "warning",
    h("strong", {}, isCritical ? "Critical: " : "Warning: ", text(message)),
    h("span", {}, withCommands(action)),
  );
}

/** @param {string} advice has commands between backticks */
export function withCommands(advice) {
  return advice.split("`").map((part, i) => (i % 2 ? h("code", {}, text(part)) : text(part)));
}

/** @param {ClusterNode} node */
function warningsOf({ replacement, ...node }) {
  const name = node.name || node.id;
  const progress =
    replacement?.stage === "counting"
      ? `starts in ${duration(Math.round(replacement.remaining_s))}`
      : [replacement?.stage, replacement?.reason].filter(Boolean).join(", ");
  return [
    node.absent_since_ms > 0 &&
      `${name} has ${node.presence}, and was last seen at ${time(node.absent_since_ms)}.`,
    replacement && `Replacement of ${name}: ${progress}.`,
    node.exposed && `${name} accepts clear text from other machines. Require TLS.`,
  ];
}
