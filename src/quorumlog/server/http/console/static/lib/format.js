/** Numbers, sizes and times as text. */

const NUMBER = new Intl.NumberFormat("en-US");

/** @param {number} value */
export function number(value) {
  return NUMBER.format(value);
}

/**
 * @param {number} count
 * @param {string} noun
 */
export function plural(count, noun, nouns = `${noun}s`) {
  return `${number(count)} ${count === 1 ? noun : nouns}`;
}

/** @param {number} bytes */
export function size(bytes) {
  return scaled(bytes, { TiB: 2 ** 40, GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10 }, "B");
}

/** @param {number} seconds */
export function duration(seconds) {
  return scaled(seconds, { d: 86_400, h: 3600, min: 60 }, "s");
}

/**
 * Returns a command to paste into a shell. The names of topics and tables need no quotes, but one
 * that begins with a dash must follow `--`.
 * @param {string} start
 * @param {string[]} words the arguments
 * @param {string[]} options
 */
export function commandLine(start, words, ...options) {
  const hasDash = words.some((word) => word.startsWith("-"));
  const rest = hasDash ? [...options, "--", ...words] : [...words, ...options];
  return [start, ...rest.map(plainWord)].join(" ");
}

/**
 * A link can put any text in place of a name. Such text must not reach a shell.
 * @param {string} word
 */
export function plainWord(word) {
  return /^[\w.-]+$/.test(word) ? word : "NAME";
}

/**
 * Explains the value of a setting of topics, if there is something to explain.
 * @param {string} setting
 * @param {number} value
 */
export function meaning(setting, value) {
  if (value === -1) return setting === "segment_bytes" ? "as set for the nodes" : "no limit";
  if (setting.endsWith("_ms")) return duration(value / 1000);
  return setting.endsWith("_bytes") && size(value);
}

/**
 * Returns the local time, with milliseconds.
 * @param {number} timestampMs
 */
export function time(timestampMs) {
  const offsetMs = new Date(timestampMs).getTimezoneOffset() * 60_000;
  // A producer can store an event time that no Date has. Then this is null.
  const iso = new Date(timestampMs - offsetMs).toJSON();
  return iso ? iso.replace("T", " ").replace("Z", "") : `${timestampMs} ms`;
}

/**
 * @param {number} value
 * @param {Record<string, number>} units the largest first
 * @param {string} smallest
 */
function scaled(value, units, smallest) {
  const [unit, factor] = Object.entries(units).find(([, each]) => value >= each) ?? [smallest, 1];
  return `${number(Math.round((10 * value) / factor) / 10)} ${unit}`;
}
