/** The deleted topics that are kept, and the dialog that brings one back. */

import * as api from "../lib/api.js";
import { confirmButton, showDialog } from "../lib/dialogs.js";
import { h } from "../lib/dom.js";
import { number, time } from "../lib/format.js";
import { filtered, live } from "../lib/live.js";
import { link } from "../lib/page.js";
import { text } from "../lib/payload.js";
import { decide } from "../lib/permissions.js";
import { empty, field } from "../lib/widgets.js";
import { formOf, nameInput } from "./topic_form.js";

/** @typedef {import("../lib/types.js").TopicSummary & {mayManage?: boolean}} Row */

/** @param {import("../lib/page.js").Page} page */
export function deletedTopics(page) {
  const { signal } = page;
  /** @param {Row} row */
  const button = (row) =>
    h("button", { type: "button", onclick: () => showUndelete(signal, row) }, "Bring back…");
  const draw = filtered(page, {
    label: "Deleted topics",
    hint: "Filter deleted topics",
    // Several can have the same name.
    key: (/** @type {Row} */ row) => `${row.name} ${row.id}`,
    redraw: () => list.redraw(),
    columns: [
      { title: "Topic", kind: "wide", cell: (row) => text(row.name) },
      { title: "Id", optional: true, cell: (row) => text(row.id) },
      { title: "Partitions", kind: "number", optional: true, cell: (it) => number(it.partitions) },
      { title: "Kept until", cell: (row) => time(row.kept_until_ms ?? 0).slice(0, -4) },
      { title: "Action", cell: (row) => (row.mayManage ? button(row) : "no permission") },
    ],
  });
  const load = async () => {
    const topics = await api.deletedTopics(signal);
    const answers = await decide(
      signal,
      topics.map(({ name }) => ["manage", `topic:${name}`]),
    );
    return topics.map((topic, at) => ({ ...topic, mayManage: answers[at] }));
  };
  const none = empty(
    "No deleted topics",
    "A deleted topic is kept for the time that this command shows as keep_deleted_s.",
    "quorumlog cluster settings",
  );
  const list = live(signal, load, (rows) => (rows.length ? draw(rows) : none));
  return list.element;
}

/**
 * @param {AbortSignal} signal
 * @param {Row} topic
 */
function showUndelete(signal, { name, id }) {
  const newName = nameInput(name);
  const undelete = async () => {
    await api.undeleteTopic(signal, name, { id, new_name: newName.value });
    location.hash = link(["topics", newName.value]);
  };
  const content = formOf(
    h("p", {}, "The topic comes back with its records, settings and checkpoints."),
    field("Name", newName),
    h("p", { class: "muted" }, "Under another name, its groups have no positions in it."),
    confirmButton("Bring back", undelete, { subject: "topic", kind: "primary" }),
  );
  showDialog(signal, "prompt", `Bring back ${name}`, content);
  newName.focus();
}
