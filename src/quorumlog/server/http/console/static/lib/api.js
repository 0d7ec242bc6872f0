/** The calls of the JSON API that the console uses. Values, keys and headers become bytes here. */

import { fromBase64 } from "./bytes.js";
import { events, request } from "./http.js";
import { PREVIEW_BYTES } from "./payload.js";

/** @import {Parameters} from "./http.js" */
/** @import * as api from "./types.js" */

/** The API reads at most this many partitions in one request. */
export const MAX_PARTITIONS = 256;

const WHOLE = { encoding: "base64" };
const PREVIEWS = { ...WHOLE, max_value_bytes: PREVIEW_BYTES };

/** @type {(signal: AbortSignal) => Promise<api.Cluster>} */
export const cluster = (signal) => request(signal, ["cluster"]);

/** @type {(signal: AbortSignal) => Promise<api.Member[]>} */
export const members = (signal) => request(signal, ["cluster", "members"]);

/** @type {(signal: AbortSignal, parameters?: Parameters) => Promise<api.TopicSummary[]>} */
export const topics = (signal, parameters) => request(signal, ["topic-summaries"], parameters);

/** @type {(signal: AbortSignal, name: string, parameters?: Parameters) => Promise<api.Topic>} */
export const topic = (signal, name, parameters) => request(signal, ["topics", name], parameters);

/**
 * @type {(signal: AbortSignal, topic: string) =>
 *   Promise<{consumers: api.Consumer[], has_all_consumers: boolean}>}
 */
export const consumers = (signal, topic) => request(signal, ["topics", topic, "consumers"]);

/** @type {(signal: AbortSignal) => Promise<api.TopicSummary[]>} */
export const deletedTopics = (signal) => request(signal, ["deleted-topics"]);

/** @type {(signal: AbortSignal, name: string, body: object) => Promise<api.Topic>} */
export const undeleteTopic = (signal, name, body) =>
  request(signal, ["deleted-topics", name, "undelete"], {}, body);

/** @type {(signal: AbortSignal, name: string, body: object) => Promise<api.Topic>} */
export const createTopic = (signal, name, body) =>
  request(signal, ["topics", name], {}, body, "PUT");

/** @type {(signal: AbortSignal, name: string, body: object, force: boolean) => Promise<api.Topic>} */
export const alterTopic = (signal, name, body, force) =>
  request(signal, ["topics", name], { force }, body, "PATCH");

/** @type {(signal: AbortSignal, topic: string, parameters: Parameters) => Promise<api.RecordPage>} */
export async function records(signal, topic, parameters) {
  const page = await request(signal, ["topics", topic, "records"], { ...PREVIEWS, ...parameters });
  return { ...page, records: page.records.map(recordOf) };
}

/**
 * @type {(signal: AbortSignal, topic: string, parameters: Parameters) =>
 *   Promise<{partitions: {offset: number, start: number, end: number}[]}>}
 */
export const offsets = (signal, topic, parameters) =>
  request(signal, ["topics", topic, "offsets"], parameters);

/**
 * @type {(signal: AbortSignal, topic: string, parameters: Parameters) =>
 *   Promise<api.RecordPage & {scanned: number}>}
 */
export async function search(signal, topic, parameters) {
  const page = await request(signal, ["topics", topic, "search"], { ...PREVIEWS, ...parameters });
  /** @param {any} json */
  const foundOf = ({ match, ...json }) => {
    const [before, text, after] = ["before", "text", "after"].map((name) =>
      bytesOf(match[`${name}_base64`]),
    );
    return { ...recordOf(json), match: { ...match, before, text, after } };
  };
  return { ...page, records: page.records.map(foundOf) };
}

/**
 * @type {(signal: AbortSignal, topic: string, partition: string, offset: string) =>
 *   Promise<api.LogRecord>}
 */
export async function record(signal, topic, partition, offset) {
  const path = ["topics", topic, "partitions", partition, "records", offset];
  return recordOf(await request(signal, path, WHOLE));
}

/**
 * @param {AbortSignal} signal
 * @param {string} topic
 * @param {Parameters} parameters
 * @returns {AsyncGenerator<{records: api.LogRecord[], cursor?: string}>}
 */
export async function* follow(signal, topic, parameters) {
  const path = ["topics", topic, "follow"];
  for await (const group of events(signal, path, { ...PREVIEWS, ...parameters })) {
    yield {
      records: group.flatMap(({ data }) => (data ? [recordOf(JSON.parse(data))] : [])),
      cursor: group.findLast((each) => each.id)?.id,
    };
  }
}

/**
 * @type {(signal: AbortSignal, topic: string, parameters: Parameters) =>
 *   Promise<{keys: {key: api.Bytes, partition: number}[], cursor: string | null}>}
 */
export async function streams(signal, topic, parameters) {
  const page = await request(signal, ["topics", topic, "keys"], { ...WHOLE, ...parameters });
  /** @param {any} each */
  const streamOf = (each) => ({ ...each, key: bytesOf(each.key_base64) });
  return { ...page, keys: page.keys.map(streamOf) };
}

/**
 * @type {(signal: AbortSignal, topic: string, parameters: Parameters) =>
 *   Promise<{records: api.StreamEvent[], next_version: number | null}>}
 */
export async function stream(signal, topic, parameters) {
  const page = await request(signal, ["topics", topic, "keys", ""], { ...PREVIEWS, ...parameters });
  return { ...page, records: page.records.map(recordOf) };
}

/** @type {(signal: AbortSignal) => Promise<{name: string, is_internal: boolean}[]>} */
export const tables = (signal) => request(signal, ["tables"]);

/**
 * @type {(signal: AbortSignal, table: string, parameters: Parameters) =>
 *   Promise<{revision: number, entries: api.Entry[], has_more: boolean}>}
 */
export async function entries(signal, table, parameters) {
  const page = await request(signal, ["tables", table, "keys"], { ...PREVIEWS, ...parameters });
  return { ...page, entries: page.entries.map(withValue) };
}

/** @type {(signal: AbortSignal, table: string, key: string) => Promise<api.Entry>} */
export async function entry(signal, table, key) {
  return withValue(await request(signal, ["tables", table, "keys", ""], { ...WHOLE, key }));
}

/** @type {(signal: AbortSignal, table: string, parameters: Parameters) => Promise<api.Change[]>} */
export async function history(signal, table, parameters) {
  const path = ["tables", table, "history", ""];
  return (await request(signal, path, { ...PREVIEWS, ...parameters })).changes.map(withValue);
}

/**
 * @type {(signal: AbortSignal, table: string, parameters: Parameters) =>
 *   Promise<{locks: api.Lock[], has_more: boolean}>}
 */
export const locks = (signal, table, parameters) =>
  request(signal, ["tables", table, "locks"], parameters);

/** @type {(signal: AbortSignal) => Promise<api.GroupSummary[]>} */
export const groups = (signal) => request(signal, ["groups"]);

/** @type {(signal: AbortSignal, name: string) => Promise<api.Group>} */
export const group = (signal, name) => request(signal, ["groups", name]);

/**
 * @type {(signal: AbortSignal, group: string, body: {topic: string, to: string,
 *   partitions?: number[], dry_run: boolean}) => Promise<{partitions: api.Reset[]}>}
 */
export const reset = (signal, group, body) => request(signal, ["groups", group, "reset"], {}, body);

/**
 * @type {(signal: AbortSignal, group: string, parameters: Parameters) =>
 *   Promise<{dead_letters: api.DeadLetter[], next: number | null, next_source?: string}>}
 */
export async function deadLetters(signal, group, parameters) {
  const path = ["groups", group, "dead-letters"];
  const page = await request(signal, path, { ...PREVIEWS, ...parameters });
  return { ...page, dead_letters: page.dead_letters.map(recordOf) };
}

/**
 * @type {(signal: AbortSignal, group: string, body: {topic: string, count: number}) =>
 *   Promise<{redriven: number}>}
 */
export const redrive = (signal, group, body) =>
  request(signal, ["groups", group, "redrive"], {}, body);

/** @param {any} json */
function recordOf({ key_base64, headers, ...json }) {
  const named = Object.entries(headers).map(([name, value]) => {
    return /** @type {const} */ ([name.replace(/_base64$/, ""), bytesOf(value)]);
  });
  return { ...withValue(json), key: bytesOf(key_base64), headers: new Map(named) };
}

/** @param {any} json */
function withValue({ value_base64, ...json }) {
  return { ...json, value: bytesOf(value_base64) };
}

/** @param {string | undefined} base64 */
function bytesOf(base64) {
  return base64 === undefined ? null : fromBase64(base64);
}
