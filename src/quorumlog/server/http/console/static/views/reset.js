/** The dialog that moves the positions of a group. It shows the effect before it asks. */

import * as api from "../lib/api.js";
import { confirmButton, showDialog } from "../lib/dialogs.js";
import { h, update } from "../lib/dom.js";
import { number, plural } from "../lib/format.js";
import { printable } from "../lib/payload.js";
import { startFields } from "../lib/records.js";
import { failure, field, form, input, notice, select, table } from "../lib/widgets.js";

/** @import {Group, Reset} from "../lib/types.js" */

/** @type {import("../lib/widgets.js").Column<Reset>[]} */
const COLUMNS = [
  { title: "Partition", kind: "number", cell: (row) => String(row.partition) },
  { title: "Now", kind: "number", cell: ({ before }) => (before === null ? "–" : number(before)) },
  { title: "After", kind: "number", cell: (row) => number(row.after) },
  { title: "Effect", kind: "rest", cell: effectOf },
];

/**
 * @param {AbortSignal} signal
 * @param {Group} group
 * @param {string[]} topics
 * @param {(message: string) => void} done
 */
export function showReset(signal, group, topics, done) {
  const title = `Reset ${printable(group.name)}`;
  if (group.members.length) {
    const members = plural(group.members.length, "member");
    showDialog(
      signal,
      "prompt",
      title,
      notice("warning", `The group has ${members}. Stop all members first.`),
    );
    return;
  }
  const topic = select(
    "topic",
    topics.map((name) => [name, name]),
    undefined,
  );
  const partition = input("partition", { type: "number", min: 0, placeholder: "All" });
  const start = startFields(
    "To",
    [
      ["earliest", "Oldest"],
      ["latest", "End"],
    ],
    "earliest",
  );
  const effect = h("div", { class: "stack", "aria-live": "polite" });
  let version = 0;
  const outdate = () => {
    update(effect);
    return ++version;
  };

  const preview = async () => {
    const shown = outdate();
    const partitions = partition.value ? [partition.valueAsNumber] : undefined;
    const body = { topic: topic.value, to: start.value(), partitions };
    const reset = async () => {
      const moved = await api.reset(signal, group.name, { ...body, dry_run: false });
      dialog.close();
      done(
        `The group was reset in ${plural(moved.partitions.length, "partition")} of ${body.topic}.`,
      );
    };
    const content = await api
      .reset(signal, group.name, { ...body, dry_run: true })
      .then(
        (found) => [
          table("Effect of the reset", COLUMNS, found.partitions, (row) => row.partition),
          group.kind === "queue" &&
            notice("warning", "The queue also forgets its unfinished records there."),
          confirmButton(`Reset ${plural(found.partitions.length, "partition")}`, reset),
        ],
        failure,
      );
    if (shown === version) update(effect, content);
  };

  const fields = [field("Topic", topic), field("Partition", partition), ...start.elements];
  const choices = form(preview, fields, h("button", { type: "submit" }, "Preview"));
  choices.addEventListener("input", outdate);
  const { dialog } = showDialog(signal, "prompt", title, choices, effect);
  topic.focus();
}

/** @param {Reset} reset */
function effectOf({ before, after }) {
  if (before === null || before === after) return before === null ? "starts there" : "none";
  return `${after < before ? "repeats" : "skips"} ${plural(Math.abs(after - before), "offset")}`;
}
