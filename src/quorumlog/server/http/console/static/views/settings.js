/** The settings of a topic, under the names that the command line and the clients use. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { meaning } from "../lib/format.js";
import { live } from "../lib/live.js";
import { text } from "../lib/payload.js";
import { allowed } from "../lib/permissions.js";
import { facts } from "../lib/widgets.js";
import { showChange } from "./topic_form.js";

/** @type {import("./topic.js").Tab} */
export function settingsTab(page, { config }) {
  const { signal, name } = page;
  const load = async () => ({
    topic: await api.topic(signal, name),
    mayChange: await allowed(signal, ["manage", `${config.table ? "table" : "topic"}:${name}`]),
  });
  return live(signal, load, ({ topic, mayChange }) => {
    // The whole view is loaded again, because its heading has the number of partitions.
    const onclick = () => showChange(signal, topic, () => page.go({}));
    const button = h("button", { type: "button", id: "change", onclick }, "Change…");
    return [
      mayChange && h("div", { class: "bar" }, button),
      facts(
        Object.entries({ id: topic.id, ...topic.config }).map(([setting, value]) => [
          text(setting),
          [text(String(value)), h("span", { class: "count" }, meaning(setting, Number(value)))],
        ]),
      ),
    ];
  }).element;
}
