/** The records that a group or queue has given up, and the dialog that redrives them. */

import * as api from "../lib/api.js";
import { confirmButton, showDialog } from "../lib/dialogs.js";
import { h, update } from "../lib/dom.js";
import { number, plural } from "../lib/format.js";
import { ApiError } from "../lib/http.js";
import { live } from "../lib/live.js";
import { text } from "../lib/payload.js";
import { allowed } from "../lib/permissions.js";
import { KEY, recordDetails, TIME, VALUE } from "../lib/records.js";
import { empty, emptyPage, field, input, notice, pageLink, select, table } from "../lib/widgets.js";

/** @import {Page} from "../lib/page.js" */
/** @import {DeadLetter} from "../lib/types.js" */

const PAGE_LETTERS = 50;

/**
 * @param {string} topic
 * @param {string} group
 */
export function deadLetterTopic(topic, group) {
  return `${topic}.${group}.dead-letters`;
}

/**
 * @param {Page} page
 * @param {string[]} topics of the group
 * @param {import("../lib/types.js").Group["kind"]} kind
 */
export function deadLettersTab(page, topics, kind) {
  const { signal, name } = page;
  const noun = kind === "queue" ? "queue" : "group";
  const topic = page.query.topic ?? topics[0];
  if (!topic) return empty("No dead letters to show", "This group has none that you may read.");
  page.details = (place, signal) => details(signal, name, topic, place);
  const choice = select(
    "topic",
    topics.map((each) => [each, each]),
    topic,
  );
  choice.onchange = () => page.go({ topic: choice.value, from: null });
  const pager = h("div", { class: "pager" });
  const outcome = h("div", { class: "stack", role: "status" });
  /** @param {number} count */
  const redrive = async (count) => {
    const { redriven } = await api.redrive(signal, name, { topic, count });
    update(outcome, notice("good", `The ${noun} delivers ${plural(redriven, "record")} again.`));
    void list.refresh();
  };
  const load = () =>
    Promise.all([
      api.deadLetters(signal, name, { topic, ...startAt(page.query.from), limit: PAGE_LETTERS }),
      api.group(signal, name),
      allowed(signal, ["write", `group:${name}`]),
    ]);
  const list = live(signal, load, ([found, group, mayRedrive]) => {
    const { dead_letters: letters, next } = found;
    // A member of release 0.7 counts its dead letters only at its next commit.
    const count = Math.max(group.dead_letters[topic] ?? 0, kind === "queue" ? 0 : letters.length);
    const first = Boolean(page.query.from) && page.link({ from: null });
    const further = next !== null && page.link({ from: placeOf(next, found.next_source) });
    const onclick = () => showRedrive(page, noun, count, redrive);
    update(
      pager,
      h("span", { class: "muted" }, plural(count, "dead letter")),
      (first || further) && [pageLink("First", first), pageLink("Next", further)],
      mayRedrive && count > 0 && h("button", { type: "button", onclick }, "Redrive…"),
    );
    if (letters.length) return table("Dead letters", columns(page), letters, placeOfLetter);
    if (first || further) return emptyPage(Boolean(further));
    return empty(
      "No dead letters",
      "A record appears here when a consumer rejects it, or after its last attempt.",
    );
  });
  return [h("div", { class: "bar" }, field("Topic", choice), pager), outcome, list.element];
}

/**
 * The dead letters of a consumer group can be in several partitions, so a link also names that.
 * @param {number} offset
 * @param {string} [source]
 */
function placeOf(offset, source) {
  return source ? `${offset}@${source}` : String(offset);
}

/** @param {DeadLetter} letter */
function placeOfLetter(letter) {
  return placeOf(letter.dead_letter_offset, letter.dead_letter_source);
}

/** @param {string} [place] */
function startAt(place) {
  const [from, source] = place?.split("@") ?? [];
  return { from, source };
}

/**
 * @param {Page} page
 * @returns {import("../lib/widgets.js").Column<DeadLetter>[]}
 */
function columns(page) {
  /** @param {DeadLetter} letter */
  const open = (letter) =>
    h("a", { href: page.link({ open: placeOfLetter(letter) }) }, number(letter.offset));
  return [
    {
      title: "Partition",
      kind: "number",
      optional: true,
      cell: (letter) => String(letter.partition),
    },
    { title: "Offset", kind: "number", cell: open },
    TIME,
    {
      title: "Attempts",
      kind: "number",
      optional: true,
      cell: (letter) => number(letter.attempts),
    },
    { title: "Reason", kind: "name", cell: (letter) => text(letter.reason) },
    { ...KEY, optional: true },
    VALUE,
  ];
}

/**
 * @param {AbortSignal} signal
 * @param {string} group
 * @param {string} topic
 * @param {string} place in the dead-letter topic
 */
async function details(signal, group, topic, place) {
  const whole = { topic, ...startAt(place), limit: 1, max_value_bytes: null };
  const [letter] = (await api.deadLetters(signal, group, whole)).dead_letters;
  if (!letter || placeOfLetter(letter) !== place) {
    throw new ApiError({ error: "NOT_FOUND", message: "this dead letter was redriven or deleted" });
  }
  return recordDetails(letter, [
    ["Attempts", number(letter.attempts)],
    ["Reason", text(letter.reason)],
  ]);
}

/**
 * @param {Page} page
 * @param {string} noun
 * @param {number} available
 * @param {(count: number) => Promise<void>} redrive
 */
function showRedrive(page, noun, available, redrive) {
  const count = input("count", {
    type: "number",
    required: true,
    min: 1,
    max: available,
    value: available,
  });
  const confirm = async () => {
    await redrive(count.valueAsNumber);
    dialog.close();
  };
  const { dialog } = showDialog(
    page.signal,
    "prompt",
    `Redrive to ${page.name}`,
    h("p", {}, `The ${noun} delivers its oldest dead letters again. Other groups do not get them.`),
    field(`Number of dead letters, up to ${number(available)}`, count),
    confirmButton("Redrive", confirm),
  );
  count.focus();
}
