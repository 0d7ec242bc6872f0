/** The list of topics. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { duration, number, plural, size } from "../lib/format.js";
import { byName } from "../lib/live.js";
import { link } from "../lib/page.js";
import { rateColumns } from "../lib/rates.js";
import { badge, empty, heading, tabs } from "../lib/widgets.js";
import { deletedTopics } from "./deleted_topics.js";
import { showCreate } from "./topic_form.js";

/** @import {TopicSummary} from "../lib/types.js" */

/** @type {import("../lib/widgets.js").Column<TopicSummary>[]} */
const COLUMNS = [
  {
    title: "Topic",
    kind: "wide",
    cell: ({ name }) => h("a", { href: link(["topics", name]) }, name),
  },
  { title: "State", cell: stateOf },
  { title: "Partitions", kind: "number", cell: (topic) => number(topic.partitions) },
  { title: "Replicas", kind: "number", optional: true, cell: (topic) => number(topic.replicas) },
  { title: "Kind", optional: true, cell: (topic) => topic.kind },
  { title: "Retention", optional: true, cell: retentionOf },
  {
    title: "Size",
    kind: "number",
    cell: ({ size_bytes }) => (size_bytes === null ? "?" : size(size_bytes)),
  },
  ...rateColumns({ hasCharts: false }),
];

/** @type {import("../lib/page.js").View} */
export function topicsView(page) {
  const isInternal = page.query.kind === "internal";
  const isDeleted = page.query.kind === "deleted";
  const none = isInternal
    ? empty("No internal topics", "Groups, locks and outboxes keep their state in such topics.")
    : empty("No topics", "Create one, and it appears here.", "quorumlog topic create orders");
  const load = async () =>
    (await api.topics(page.signal, { usage: true })).filter(
      (topic) => (topic.kind === "internal") === isInternal,
    );
  const kinds = tabs("Kinds of topics", [
    ["Your topics", link(["topics"]), !isInternal && !isDeleted],
    ["Internal", link(["topics"], { kind: "internal" }), isInternal],
    ["Deleted", link(["topics"], { kind: "deleted" }), isDeleted],
  ]);
  // The permission depends on the name, so every user gets the button.
  const create = h("button", { type: "button", onclick: () => showCreate(page.signal) }, "Create…");
  return [
    heading("Topics", { extra: h("div", { class: "pager" }, create) }),
    kinds,
    isDeleted
      ? deletedTopics(page)
      : byName(page, { label: "Topics", columns: COLUMNS, none, load }),
  ];
}

/** @param {TopicSummary} topic */
function stateOf({ partitions_without_leader: count, warnings }) {
  if (count) return badge(`${number(count)} without a leader`, "bad");
  return warnings.length ? badge("at risk", "warning") : badge("available", "good");
}

/** @param {TopicSummary} topic */
function retentionOf({ config }) {
  const [ms = -1, bytes = -1, records = -1] = ["ms", "bytes", "records"].map((unit) =>
    Number(config[`retention_${unit}`]),
  );
  const limits = [
    config.cleanup !== "delete" && String(config.cleanup),
    ms >= 0 && duration(ms / 1000),
    bytes >= 0 && size(bytes),
    records >= 0 && plural(records, "record"),
  ];
  return limits.filter(Boolean).join(", ") || "no limit";
}
