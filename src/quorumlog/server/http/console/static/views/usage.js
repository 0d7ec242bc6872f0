/** The size and the rates of a topic, and its consumers. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { commandLine, number, size } from "../lib/format.js";
import { filtered, live } from "../lib/live.js";
import { link } from "../lib/page.js";
import { text } from "../lib/payload.js";
import { rateFigures } from "../lib/rates.js";
import { empty, facts, notice, section } from "../lib/widgets.js";
import { KINDS } from "./groups.js";

/** @type {import("../lib/widgets.js").Column<import("../lib/types.js").Consumer>[]} */
const COLUMNS = [
  {
    title: "Consumer",
    kind: "wide",
    cell: ({ name, kind }) =>
      kind === "checkpoint" ? text(name) : h("a", { href: link(["groups", name]) }, text(name)),
  },
  { title: "Kind", cell: ({ kind }) => (kind === "checkpoint" ? kind : KINDS[kind]) },
  {
    title: "Members",
    kind: "number",
    optional: true,
    cell: ({ members }) => (members === null ? "–" : number(members)),
  },
  { title: "Lag", kind: "number", cell: ({ lag }) => (lag === null ? "?" : number(lag)) },
];

/** @type {import("./topic.js").Tab} */
export function usageTab(page) {
  const { signal, name } = page;
  const usage = live(
    signal,
    () => api.topic(signal, name, { usage: true }),
    ({ rates, size_bytes, object_bytes }) => [
      rateFigures([rates]),
      facts([
        ["Size of one replica", size_bytes === null ? "unknown" : size(size_bytes)],
        ["In object storage", object_bytes === null ? "unknown" : size(object_bytes)],
      ]),
    ],
  );
  const draw = filtered(page, {
    label: "Consumers",
    hint: "Filter consumers",
    columns: COLUMNS,
    key: (row) => `${row.name} ${row.kind}`,
    redraw: () => list.redraw(),
  });
  const none = empty(
    "No consumers",
    "Checkpoints appear here, and the groups and queues that you may read.",
    commandLine("quorumlog consume", [name], "--group", "billing"),
  );
  const missing = "Some may be missing: a leader has not responded, or there are too many groups.";
  const list = live(
    signal,
    () => api.consumers(signal, name),
    ({ consumers, has_all_consumers }) => [
      !has_all_consumers && notice("warning", missing),
      consumers.length ? draw(consumers) : has_all_consumers && none,
    ],
  );
  return [usage.element, section("Consumers", list.element)];
}
