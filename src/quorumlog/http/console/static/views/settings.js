/** The settings of a topic, under the names that the command line and the clients use. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { duration, size } from "../lib/format.js";
import { live } from "../lib/live.js";
import { text } from "../lib/payload.js";
import { facts } from "../lib/widgets.js";

/** @type {import("./topic.js").Tab} */
export function settingsTab({ signal, name }) {
  return live(
    signal,
    () => api.topic(signal, name),
    (topic) =>
      facts(
        Object.entries({ id: topic.id, ...topic.config }).map(([setting, value]) => [
          text(setting),
          [text(String(value)), h("span", { class: "count" }, meaning(setting, Number(value)))],
        ]),
      ),
  ).element;
}

/**
 * @param {string} setting
 * @param {number} value
 */
function meaning(setting, value) {
  if (value === -1) return setting === "segment_bytes" ? "as set for the nodes" : "no limit";
  if (setting.endsWith("_ms")) return duration(value / 1000);
  return setting.endsWith("_bytes") && size(value);
}
