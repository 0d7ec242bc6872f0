/** Searches records for a text. The node bounds each request, and this view bounds their number. */

import * as api from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { plural } from "../lib/format.js";
import { excerpt } from "../lib/payload.js";
import { KEY, openRecords, partitionField, recordTable, startFields } from "../lib/records.js";
import { empty, failure, field, form, input, select, submitButton } from "../lib/widgets.js";

/** @import {Page} from "../lib/page.js" */

/** A search stops after this many requests or matches, until the user continues it. */
const STEP_REQUESTS = 10;
const STEP_MATCHES = 100;
const MAX_ROWS = 1000;

/** @type {import("../lib/widgets.js").Column<import("../lib/types.js").LogRecord>[]} */
const COLUMNS = [
  { ...KEY, optional: true },
  { title: "Found in", optional: true, cell: ({ match }) => match?.in },
  { title: "Match", kind: "wide", cell: ({ match }) => match && excerpt(match) },
];

/** @type {import("./topic.js").Tab} */
export function searchTab(page, topic) {
  openRecords(page);
  const { element, control, filter } = partitionField(page, topic.partitions.length);
  const wanted = input("text", { type: "search", required: true, value: page.query.text });
  const part = select(
    "in",
    [
      ["", "Everything"],
      ["key", "Keys"],
      ["value", "Values"],
      ["headers", "Headers"],
    ],
    page.query.in,
  );
  const letters = select(
    "case",
    [
      ["", "Ignore"],
      ["match", "Match"],
    ],
    page.query.case,
  );
  const start = startFields("From", [["", "Oldest"]], page.query.from);
  const submit = () =>
    page.go({
      text: wanted.value,
      in: part.value,
      case: letters.value,
      partition: control.value,
      from: start.value(),
    });
  const fields = [field("Text", wanted), field("In", part), field("Case", letters), element];
  const hint =
    "The node scans the records in bounded steps. You can stop and continue at any time.";
  return [
    form(submit, fields, start.elements, submitButton("Search")),
    page.query.text ? results(page, filter) : empty("Search this topic", hint),
  ];
}

/**
 * @param {Page} page
 * @param {number[]} partitions none: all
 */
function results(page, partitions) {
  const element = h("div", { class: "stack" });
  const parameters = {
    text: page.query.text,
    in: page.query.in ?? ["key", "value", "headers"],
    ignore_case: !page.query.case,
    partition: partitions,
  };
  /** @type {import("../lib/http.js").Parameters} */
  let place = { from: page.query.from ?? "earliest" };
  /** @type {import("../lib/types.js").LogRecord[]} */
  let rows = [];
  /** @type {AbortController | null} */
  let running = null;
  /** @type {import("../lib/dom.js").Content} */
  let problem;
  let [matches, scanned, remaining, isDone] = [0, 0, 0, false];

  const draw = () => {
    const status = [
      `${plural(matches, "match", "matches")} in ${plural(scanned, "record")}.`,
      matches > rows.length && `The last ${plural(rows.length, "match", "matches")} are shown.`,
      isDone ? "The search is complete." : remaining > 0 && `${plural(remaining, "offset")} to go.`,
    ];
    const state = {
      "aria-disabled": isDone && "true",
      onclick: () => (running ? running.abort() : run()),
    };
    const button = h("button", { type: "button", ...state }, running ? "Stop" : "Continue");
    const line = h("span", { class: "status", role: "status" }, status.filter(Boolean).join(" "));
    const none =
      isDone && empty("No record contains this text", "Try a shorter text, or an earlier start.");
    update(
      element,
      h("div", { class: "bar" }, button, line),
      problem,
      rows.length ? recordTable(page, rows, COLUMNS) : none,
    );
  };

  const run = async () => {
    [running, problem] = [new AbortController(), null];
    const signal = AbortSignal.any([page.signal, running.signal]);
    const enough = matches + STEP_MATCHES;
    try {
      for (let step = 0; step < STEP_REQUESTS && matches < enough && !isDone; step++) {
        draw();
        const found = await api.search(signal, page.name, {
          ...parameters,
          ...place,
          limit: enough - matches,
        });
        [place, isDone] = [{ cursor: found.cursor }, found.at_end];
        rows = [...rows, ...found.records].slice(-MAX_ROWS);
        matches += found.records.length;
        scanned += found.scanned;
        remaining = found.partitions.reduce((sum, { next, end }) => sum + end - next, 0);
      }
    } catch (error) {
      problem = !signal.aborted && failure(error);
    }
    running = null;
    draw();
  };

  void run();
  return element;
}
