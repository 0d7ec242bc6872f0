/** What the user may do. This only decides what the console offers: the node checks each request. */

import { records } from "./api.js";
import { ApiError, request } from "./http.js";

/** @typedef {[operation: string, resource: string]} Need */

const MAX_QUESTIONS = 100;
const DECIDING_CHARACTERS = 250;
const REFUSALS = ["PERMISSION_DENIED", "UNAUTHENTICATED"];

let areOn = true;

/**
 * @param {AbortSignal} signal
 * @returns {Promise<import("./types.js").Identity>}
 */
export async function whoami(signal) {
  const identity = await request(signal, ["whoami"]);
  areOn = identity.permissions;
  return identity;
}

/**
 * @param {AbortSignal} signal
 * @param {Need[]} needs
 */
export async function allowed(signal, ...needs) {
  return (await decide(signal, needs)).every(Boolean);
}

/**
 * The records of a table need `read` on `*` without any denial. `can-i` answers only for single
 * resources, so this tries to read at the end.
 * @param {AbortSignal} signal
 * @param {import("./types.js").Topic} topic
 */
export async function mayReadRecords(signal, { name, config, partitions }) {
  if (!config.table) return allowed(signal, ["read", `topic:${name}`]);
  if (!(await allowed(signal, ["read", `table:${name}`]))) return false;
  // Without a leader, the request would delay the view that shows this.
  if (!areOn || !partitions[0]?.leader) return true;
  return records(signal, name, { from: "latest", limit: 1 }).then(
    () => true,
    (error) => !(error instanceof ApiError && REFUSALS.includes(error.code)),
  );
}

/**
 * Returns a name as questions spell it. That of a group may be any text, and no rule depends on
 * more than its beginning.
 * @param {string} kind
 * @param {string} name
 */
export function resource(kind, name) {
  const beginning = Array.from(name).slice(0, DECIDING_CHARACTERS).join("");
  const escaped = beginning.replace(/[*\p{Cc}\u2028-\u202e]|^ | $/gu, (character) => {
    const code = character.charCodeAt(0).toString(16).toUpperCase();
    return `*{${code.padStart(2, "0")}}`;
  });
  return `${kind}:${escaped}`;
}

/**
 * Returns the items, each with whether the user may read it.
 * @template {{name: string}} Item
 * @param {AbortSignal} signal
 * @param {"topic" | "table" | "group"} kind
 * @param {Item[]} items
 */
export async function withReadable(signal, kind, items) {
  const answers = await decide(
    signal,
    items.map(({ name }) => ["read", resource(kind, name)]),
  );
  return items.map((item, at) => ({ ...item, isReadable: Boolean(answers[at]) }));
}

/**
 * @param {AbortSignal} signal
 * @param {Need[]} needs
 * @returns {Promise<boolean[]>}
 */
export async function decide(signal, needs) {
  if (!areOn) return needs.map(() => true);
  const questions = needs.map(([operation, resource]) => ({ operation, resource }));
  const answers = [];
  for (let first = 0; first < questions.length; first += MAX_QUESTIONS) {
    const part = questions.slice(first, first + MAX_QUESTIONS);
    answers.push(...(await request(signal, ["can-i"], {}, part)));
  }
  return answers.map((answer) => answer.allowed);
}
