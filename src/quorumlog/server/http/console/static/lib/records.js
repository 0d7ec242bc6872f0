/** What the views of records share: their table, their details, and the fields that choose them. */

import * as api from "./api.js";
import { h } from "./dom.js";
import { number, size, time } from "./format.js";
import { PREVIEW_BYTES, preview, text, viewer } from "./payload.js";
import { facts, field, input, section, select, table } from "./widgets.js";

/** @import {Details, Page} from "./page.js" */
/** @import {Bytes, LogRecord, Valued} from "./types.js" */
/** @import {Column} from "./widgets.js" */

/** @type {Column<{timestamp_ms: number}>} */
export const TIME = {
  title: "Time",
  optional: true,
  cell: (row) => h("span", { class: "muted" }, time(row.timestamp_ms)),
};

/** @type {Column<LogRecord>} */
export const KEY = { title: "Key", kind: "name", cell: (row) => preview(row.key) };

/** @type {Column<Valued>} */
export const VALUE = {
  title: "Value",
  kind: "wide",
  cell: (row) => preview(row.value, row.value_bytes),
};

/** @type {Column<Valued>} */
export const SIZE = {
  title: "Size",
  kind: "number",
  optional: true,
  cell: (row) => h("span", { class: "muted" }, size(row.value_bytes ?? row.value?.length ?? 0)),
};

/** @param {LogRecord} record */
export function placeOf(record) {
  return `${record.partition}:${record.offset}`;
}

/**
 * @param {Page} page
 * @param {readonly LogRecord[]} records
 * @param {Column<LogRecord>[]} content the columns between the time and the size
 */
export function recordTable(page, records, content = [KEY, VALUE]) {
  /** @param {LogRecord} record */
  const open = (record) =>
    h("a", { href: page.link({ open: placeOf(record) }) }, number(record.offset));
  /** @type {Column<LogRecord>[]} */
  const columns = [
    { title: "Partition", kind: "number", cell: (record) => String(record.partition) },
    { title: "Offset", kind: "number", cell: open },
    TIME,
    ...content,
    SIZE,
  ];
  return table("Records", columns, records, placeOf);
}

/**
 * Lets the page open the records of its topic by `placeOf`.
 * @param {Page} page
 */
export function openRecords(page) {
  page.details = async (place, signal) => {
    const [partition = "", offset = ""] = place.split(":");
    return recordDetails(await api.record(signal, page.name, partition, offset));
  };
}

/**
 * @param {LogRecord} record with its whole value
 * @param {Parameters<typeof facts>[0]} more
 * @returns {Details}
 */
export function recordDetails(record, more = []) {
  const headers = [...record.headers];
  /** @type {[string, Bytes | null][]} */
  const named = [["Key", record.key], ...headers];
  const long = named.filter(([, bytes]) => bytes && bytes.length > PREVIEW_BYTES);
  return {
    title: `Offset ${number(record.offset)} of ${record.topic}/${record.partition}`,
    content: [
      facts([
        ["Time", time(record.timestamp_ms)],
        ["Event time", record.event_time_ms !== undefined && time(record.event_time_ms)],
        ["Key", preview(record.key)],
        ...more,
      ]),
      headers.length > 0 &&
        section("Headers", facts(headers.map(([name, value]) => [text(name), preview(value)]))),
      viewer("Value", record.value),
      long.map(([name, bytes]) => viewer(name, bytes)),
    ],
  };
}

/**
 * Returns the field that chooses one partition, or as many as a request can read, and the
 * partitions that the address has chosen. `filter` has them for a request. It is empty for all, so
 * that a cursor includes those that are added later.
 * @param {Page} page
 * @param {number} count of the topic
 */
export function partitionField(page, count) {
  /** @type {[string, string][]} */
  const options = [];
  for (let first = 0; first < count; first += api.MAX_PARTITIONS) {
    const last = Math.min(first + api.MAX_PARTITIONS, count) - 1;
    options.push([`${first}-${last}`, count > api.MAX_PARTITIONS ? `${first} to ${last}` : "All"]);
  }
  for (let partition = 0; partition < count; partition++)
    options.push([`${partition}`, `${partition}`]);
  const [chosen = "0"] =
    options.find(([value]) => value === page.query.partition) ?? options[0] ?? [];
  const [first = 0, last = first] = chosen.split("-").map(Number);
  const control = select("partition", options, chosen);
  const partitions = Array.from({ length: last - first + 1 }, (_, at) => first + at);
  const filter = chosen === `0-${count - 1}` ? [] : partitions;
  return { element: field("Partition", control), control, partitions, filter };
}

/**
 * Returns the fields that choose a place in a partition: one of `named`, an offset or a time.
 * `value()` has the form that the API and the address use.
 * @param {string} label
 * @param {[string, string][]} named each with its value and title; the first is the default
 * @param {string | undefined} given
 */
export function startFields(label, named, given = "") {
  const isOffset = /^\d+$/.test(given);
  const timeMs = isOffset ? Number.NaN : Date.parse(given);
  const isTime = !Number.isNaN(timeMs);
  const kind = select(
    "start",
    [...named, ["offset", "Offset"], ["time", "Time"]],
    isOffset ? "offset" : isTime ? "time" : given,
  );
  const offset = input("offset", { type: "number", min: 0, value: isOffset && given });
  const moment = input("time", {
    type: "datetime-local",
    step: "any",
    value: isTime ? time(timeMs) : time(Date.now()).slice(0, -":00.000".length),
  });
  const elements = [field(label, kind), field("Offset", offset), field("Local time", moment)];
  kind.onchange = () => {
    for (const control of [offset, moment]) {
      control.required = control.name === kind.value;
      control.disabled = !control.required;
      control.parentElement?.toggleAttribute("hidden", control.disabled);
    }
  };
  kind.dispatchEvent(new Event("change"));
  const value = () => {
    if (kind.value === "time") return new Date(moment.value).toISOString();
    return kind.value === "offset" ? String(offset.valueAsNumber) : kind.value;
  };
  return { elements, value };
}
