/** Pages of records: the newest, or those from an offset or a time on. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { commandLine, number, plural } from "../lib/format.js";
import { once } from "../lib/live.js";
import { openRecords, partitionField, recordTable, startFields } from "../lib/records.js";
import { empty, form, pageLink, submitButton } from "../lib/widgets.js";

/** @import {Page} from "../lib/page.js" */
/** @import {RecordPage} from "../lib/types.js" */

const PAGE_RECORDS = 50;
const FIRST_PAGE = { from: null, before: null, cursor: null };

/** @type {import("./topic.js").Tab} */
export function recordsTab(page, topic) {
  openRecords(page);
  const { element, control, partitions, filter } = partitionField(page, topic.partitions.length);
  const start = startFields(
    "From",
    [
      ["", "Newest"],
      ["earliest", "Oldest"],
    ],
    page.query.from,
  );
  const submit = () => page.go({ ...FIRST_PAGE, partition: control.value, from: start.value() });
  const pager = h("div", { class: "pager" });
  const records = once(async () => {
    const found = await (page.query.from ? forwards(page, filter) : backwards(page, partitions));
    pager.append(...(partitions.length > 1 ? ofSeveral : ofOne)(page, found));
    return found.records.length ? recordTable(page, found.records) : nothing(page, found);
  });
  return [form(submit, element, start.elements, submitButton("Show"), pager), records];
}

/**
 * @param {Page} page
 * @param {number[]} partitions none: all
 */
function forwards(page, partitions) {
  const { from, cursor } = page.query;
  return read(page, { partition: partitions, from, cursor }, PAGE_RECORDS);
}

/**
 * @param {Page} page
 * @param {number[]} partitions
 */
async function backwards(page, partitions) {
  const share = Math.ceil(PAGE_RECORDS / partitions.length);
  /** @type {import("../lib/http.js").Parameters} */
  let range = { from: -share };
  if (page.query.before && partitions.length === 1) {
    const {
      partitions: [{ start = 0, end = 0 } = {}],
    } = await read(page, { partition: partitions, from: "latest" }, 1);
    const until = Math.max(start, Math.min(Number(page.query.before), end));
    const place = { partition: partitions, at: until, back: share };
    const {
      partitions: [{ offset = start } = {}],
    } = await api.offsets(page.signal, page.name, place);
    range = { from: offset, until };
  }
  const found = await read(page, { partition: partitions, ...range }, share * partitions.length);
  found.records.sort(
    (a, b) => (partitions.length > 1 && b.timestamp_ms - a.timestamp_ms) || b.offset - a.offset,
  );
  return found;
}

/**
 * Reads up to `count` records. A response has fewer if the records are large.
 * @param {Page} page
 * @param {import("../lib/http.js").Parameters} parameters
 * @param {number} count
 */
async function read({ signal, name }, { from, cursor, ...parameters }, count) {
  let found = await api.records(signal, name, {
    ...parameters,
    ...(cursor ? { cursor } : { from }),
    limit: count,
  });
  const { records } = found;
  while (!found.at_end && found.records.length && records.length < count) {
    const rest = { cursor: found.cursor, limit: count - records.length };
    found = await api.records(signal, name, { ...parameters, ...rest });
    records.push(...found.records);
  }
  return { ...found, records };
}

/**
 * @param {Page} page
 * @param {RecordPage} found
 */
function ofOne(page, { records, partitions }) {
  const { start = 0, next = 0, end = 0 } = partitions[0] ?? {};
  if (start === end) return [];
  const { from, before } = page.query;
  const first = records.at(from ? 0 : -1)?.offset ?? (from ? next : start);
  // A link that counts offsets would get stuck among those without a record.
  const followsHole = Number(from) < first || records.length === 0;
  const older =
    from && !followsHole ? { from: Math.max(start, first - PAGE_RECORDS) } : { before: first };
  const endsInHole = records[0]?.offset !== Math.min(Number(before), end) - 1;
  const newer = from || endsInHole ? { from: next } : { before: next + PAGE_RECORDS };
  return [
    h("span", { class: "muted" }, `Offsets ${number(start)} to ${number(end - 1)}`),
    pageLink("Older", first > start && page.link({ ...FIRST_PAGE, ...older })),
    pageLink(
      "Newer",
      Boolean(from || before) && next < end && page.link({ ...FIRST_PAGE, ...newer }),
    ),
  ];
}

/**
 * @param {Page} page
 * @param {RecordPage} found
 */
function ofSeveral(page, { partitions, cursor, at_end }) {
  if (page.query.from) {
    return [
      pageLink("First", Boolean(page.query.cursor) && page.link({ cursor: null })),
      pageLink("Next", !at_end && page.link({ cursor })),
    ];
  }
  const share = plural(Math.ceil(PAGE_RECORDS / partitions.length), "record");
  return [h("span", { class: "muted" }, `The last ${share} of each partition`)];
}

/**
 * @param {Page} page
 * @param {RecordPage} found
 */
function nothing(page, { partitions }) {
  if (partitions.every(({ start, end }) => start === end)) {
    const command = commandLine("echo hello | quorumlog produce", [page.name]);
    return empty("No records", "Append one, or choose another partition.", command);
  }
  return empty("No records here", "This is the end, or these records were compacted or aborted.");
}
