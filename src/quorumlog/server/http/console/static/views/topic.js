/** One topic: its heading and tabs. Each tab is a view of its own. */

import * as api from "../lib/api.js";
import { h } from "../lib/dom.js";
import { plural } from "../lib/format.js";
import { link } from "../lib/page.js";
import { mayReadRecords } from "../lib/permissions.js";
import { badge, heading, notice, tabs } from "../lib/widgets.js";
import { withCommands } from "./cluster.js";
import { partitionsTab } from "./partitions.js";
import { recordsTab } from "./records.js";
import { searchTab } from "./search.js";
import { settingsTab } from "./settings.js";
import { tailTab } from "./tail.js";
import { usageTab } from "./usage.js";

/** @import {Page} from "../lib/page.js" */
/** @typedef {(page: Page, topic: import("../lib/types.js").Topic) => import("../lib/dom.js").Content} Tab */

const TABS = [
  { path: "records", title: "Records", view: recordsTab, reads: true },
  { path: "tail", title: "Live tail", view: tailTab, reads: true },
  { path: "search", title: "Search", view: searchTab, reads: true },
  { path: "partitions", title: "Partitions", view: partitionsTab, reads: false },
  { path: "usage", title: "Usage", view: usageTab, reads: false },
  { path: "settings", title: "Settings", view: settingsTab, reads: false },
];

/** @type {import("../lib/page.js").View} */
export async function topicView(page) {
  const topic = await api.topic(page.signal, page.name);
  const mayRead = await mayReadRecords(page.signal, topic);
  const offered = TABS.filter((tab) => mayRead || !tab.reads);
  // A link to a tab that is not offered leads to the refusal of the node, which names the rule.
  const current = TABS.find((tab) => tab.path === page.path[2]) ?? offered[0];
  const extra = [
    badge(plural(topic.partitions.length, "partition")),
    badge(plural(topic.replicas, "replica")),
  ];
  return [
    heading(topic.name, { parents: [["Topics", link(["topics"])]], extra }),
    ...topic.warnings.map((warning) => notice("warning", h("span", {}, withCommands(warning)))),
    tabs(
      "Views of the topic",
      offered.map((tab) => [tab.title, link(["topics", topic.name, tab.path]), tab === current]),
    ),
    current?.view(page, topic),
  ];
}
