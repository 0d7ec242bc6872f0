/** Event streams: the topics with a key index, their streams, and the events of one stream. */

import * as api from "../lib/api.js";
import { percentDecoded, percentEncoded, utf8 } from "../lib/bytes.js";
import { h, update } from "../lib/dom.js";
import { number } from "../lib/format.js";
import { byName, byPrefix, live } from "../lib/live.js";
import { link } from "../lib/page.js";
import { preview } from "../lib/payload.js";
import { withReadable } from "../lib/permissions.js";
import { openRecords, placeOf, SIZE, TIME, VALUE } from "../lib/records.js";
import { empty, heading, itemLink, pageLink, table } from "../lib/widgets.js";

/** @import {Page, View} from "../lib/page.js" */
/** @import {StreamEvent} from "../lib/types.js" */

const PAGE_EVENTS = 50;
/** A request for keys looks at up to 64 partitions. A page takes at most this many requests. */
const PAGE_REQUESTS = 16;
/** The last part of the path of the stream with the empty key: a query has no empty values. */
const EMPTY_KEY = "empty-key";

/** @type {[string, string]} */
const PARENT = ["Event streams", link(["streams"])];

const TAGS_HEADER = "quorumlog-tags";
/** @type {import("../lib/widgets.js").Column<StreamEvent>} */
const TAGS = {
  title: "Tags",
  kind: "name",
  cell: (event) => preview(event.headers.get(TAGS_HEADER) ?? null),
};

/** @type {View} */
export function storesView(page) {
  const list = byName(page, {
    label: "Event stores",
    load: async () => {
      const topics = await api.topics(page.signal);
      return withReadable(
        page.signal,
        "topic",
        topics.filter((topic) => topic.kind === "keyed"),
      );
    },
    columns: [
      { title: "Topic", kind: "wide", cell: (topic) => itemLink("streams", topic) },
      { title: "Partitions", kind: "number", cell: (topic) => number(topic.partitions) },
      { title: "Cleanup", cell: (topic) => String(topic.config.cleanup) },
    ],
    none: empty(
      "No event stores",
      "A topic with a key index has a stream for each key.",
      "quorumlog topic create accounts --key-index on",
    ),
  });
  return [heading("Event streams"), list];
}

/** @type {View} */
export function storeView(page) {
  const { stream = "" } = page.query;
  if (stream || page.path[2] === EMPTY_KEY) return streamView(page, percentDecoded(stream));
  /** @param {Uint8Array} key */
  const href = (key) =>
    link(["streams", page.name, ...(key.length ? [] : [EMPTY_KEY])], {
      stream: percentEncoded(key),
    });
  const list = byPrefix(page, {
    label: "Streams",
    load: async () => {
      const { prefix, after } = page.query;
      let found = await api.streams(page.signal, page.name, { prefix, cursor: after });
      for (let sent = 1; sent < PAGE_REQUESTS && found.cursor && !found.keys.length; sent++) {
        found = await api.streams(page.signal, page.name, { prefix, cursor: found.cursor });
      }
      return { rows: found.keys, next: found.cursor };
    },
    key: (row) => `${row.partition} ${percentEncoded(row.key)}`,
    columns: [
      {
        title: "Stream",
        kind: "wide",
        cell: ({ key }) => h("a", { href: href(key) }, preview(key)),
      },
      { title: "Partition", kind: "number", cell: (row) => String(row.partition) },
    ],
    none: empty("No streams", "A stream appears with its first event."),
  });
  return [heading(page.name, { parents: [PARENT] }), list];
}

/**
 * @param {Page} page
 * @param {Uint8Array} key
 */
function streamView(page, key) {
  openRecords(page);
  const { version } = page.query;
  /** @param {StreamEvent} event */
  const open = (event) =>
    h("a", { href: page.link({ open: placeOf(event) }) }, number(event.version));
  /** @type {import("../lib/widgets.js").Column<StreamEvent>[]} */
  const columns = [
    { title: "Version", kind: "number", cell: open },
    TIME,
    { title: "Type", kind: "name", cell: (event) => preview(event.headers.get("type") ?? null) },
    VALUE,
    SIZE,
  ];
  const parameters = { key, reverse: true, from_version: version, limit: PAGE_EVENTS };
  const pager = h("div", { class: "pager" });
  const events = live(
    page.signal,
    () => api.stream(page.signal, page.name, parameters),
    ({ records, next_version }) => {
      const newest = Boolean(version) && page.link({ version: null });
      const older = next_version !== null && page.link({ version: next_version });
      update(pager, (newest || older) && [pageLink("Older", older), pageLink("Newest", newest)]);
      if (!records.length) return empty("No events", "This stream is empty, or was deleted.");
      const hasTags = records.some(({ headers }) => headers.has(TAGS_HEADER));
      return table("Events", hasTags ? [...columns, TAGS] : columns, records, placeOf);
    },
  );
  const title = key.length ? (utf8(key) ?? percentEncoded(key)) : "The empty key";
  const top = heading(title, {
    parents: [PARENT, [page.name, link(["streams", page.name])]],
    extra: pager,
  });
  return [top, events.element];
}
