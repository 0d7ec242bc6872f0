/** The dialogs that create and change a topic. The node checks the values. */

import * as api from "../lib/api.js";
import { confirmButton, showDialog } from "../lib/dialogs.js";
import { h, update } from "../lib/dom.js";
import { meaning } from "../lib/format.js";
import { ApiError } from "../lib/http.js";
import { link } from "../lib/page.js";
import { field, input, notice, select } from "../lib/widgets.js";

/** @import {Content} from "../lib/dom.js" */
/** @typedef {Record<string, unknown>} Values */

/** @type {Record<string, string[]>} The first of each is the default. */
const CHOICES = {
  fsync: ["always", "interval"],
  cleanup: ["delete", "compact", "scavenge"],
  key_index: ["false", "true"],
  protected: ["false", "true"],
  loss_guard: ["false", "true"],
  compression: ["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"],
};
const COUNTS = ["partitions", "replicas"];
const COMMON = [...COUNTS, "cleanup", "retention_ms", "retention_bytes", "retention_records"];
const FURTHER = [
  "fsync",
  "key_index",
  "protected",
  "loss_guard",
  "compression",
  "local_retention_ms",
  "local_retention_bytes",
  "segment_bytes",
  "min_compaction_lag_ms",
  "max_compaction_lag_ms",
  "tombstone_retention_ms",
  "max_tombstone_retention_ms",
];

export function nameInput(value = "") {
  const name = input("name", { value, required: true, maxlength: 249 });
  name.oninput = () => {
    // A browser removes "." and ".." from the path of a request.
    const isValid = /^(?!\.\.?$)[\w.-]*$/.test(name.value);
    name.setCustomValidity(isValid ? "" : "Use a-z A-Z 0-9 . _ - and not only . or ..");
  };
  return name;
}

/** @param {AbortSignal} signal */
export function showCreate(signal) {
  const name = nameInput();
  const { element, changes } = settingFields({});
  const create = async () => {
    await api.createTopic(signal, name.value, bodyOf(changes()));
    location.hash = link(["topics", name.value, "settings"]);
  };
  const button = confirmButton("Create", create, { subject: "topic", kind: "primary" });
  showDialog(signal, "prompt", "Create a topic", formOf(field("Name", name), element, button));
  name.focus();
}

/**
 * Sends only the settings that the user has changed, so that changes of others remain.
 * @param {AbortSignal} signal
 * @param {import("../lib/types.js").Topic} topic
 * @param {() => void} done
 */
export function showChange(signal, { name, partitions, replicas, config }, done) {
  const present = { partitions: partitions.length, replicas, ...config };
  const { element, changes } = settingFields(present);
  const effects = h("div", { class: "stack", "aria-live": "polite" });
  const force = input("force", { type: "checkbox" });
  const consent = h("label", { hidden: true }, force, " Force this change. It can lose data.");
  element.addEventListener("input", () => {
    // The consent is for the change that the node has refused.
    [force.checked, consent.hidden] = [false, true];
    const warnings = warningsOf(present, changes());
    update(
      effects,
      warnings.map((each) => each && notice("warning", each)),
    );
  });
  const save = async () => {
    try {
      if (Object.keys(changes()).length)
        await api.alterTopic(signal, name, bodyOf(changes()), force.checked);
    } catch (error) {
      if (error instanceof ApiError && error.code === "UNSAFE_CHANGE") consent.hidden = false;
      throw error;
    }
    dialog.close();
    done();
  };
  const button = confirmButton("Save", save, { subject: "topic", kind: "primary" });
  const content = formOf(element, effects, consent, button);
  const { dialog } = showDialog(signal, "prompt", `Change ${name}`, content);
  element.querySelector("input")?.focus();
}

/**
 * @param {Values} present
 * @param {Values} changes
 */
function warningsOf(present, changes) {
  /** @param {unknown} value */
  const limit = (value) => (Number(value) === -1 ? Number.POSITIVE_INFINITY : Number(value));
  const keepsLess = Object.entries(changes).some(
    ([name, value]) => name.startsWith("retention_") && limit(value) < limit(present[name]),
  );
  return [
    "partitions" in changes && "Most keys move to another partition. Partitions cannot be removed.",
    Number(changes.replicas) === 2 && "Two replicas survive no failure: each write needs both.",
    keepsLess && "Records beyond the new limit are deleted permanently.",
    changes.cleanup === "compact" && "Each record whose key has a newer one is deleted.",
    changes.cleanup === "scavenge" && "The cleanup cannot be changed again.",
    changes.fsync === "interval" && "A power failure can lose acknowledged records.",
  ];
}

/** @param {Values} present empty for a new topic */
function settingFields(present) {
  const controls = [...COMMON, ...FURTHER].map((name) => controlOf(name, present[name]));
  const before = controls.map((control) => control.value);
  const fields = controls.map((control) => {
    const hint = h("span", { class: "muted" });
    const explain = () =>
      update(hint, /^-?\d+$/.test(control.value) && meaning(control.name, Number(control.value)));
    control.addEventListener("input", explain);
    explain();
    const element = field(control.name, control);
    element.append(hint);
    return element;
  });
  const further = h(
    "details",
    {},
    h("summary", {}, "More settings"),
    h("div", { class: "fields" }, fields.slice(COMMON.length)),
  );
  // A browser cannot point to an invalid field that is hidden.
  further.addEventListener("invalid", () => further.setAttribute("open", ""), true);
  const common = h("div", { class: "fields" }, fields.slice(0, COMMON.length));
  const changes = () =>
    Object.fromEntries(
      controls.filter((it, at) => it.value !== before[at]).map((it) => [it.name, it.value]),
    );
  return { element: h("div", { class: "stack" }, common, further), changes };
}

/**
 * @param {string} name
 * @param {unknown} present
 * @returns {HTMLInputElement | HTMLSelectElement}
 */
function controlOf(name, present) {
  const [value, choices] = [String(present ?? ""), CHOICES[name]];
  if (choices) {
    return select(
      name,
      choices.map((each) => [each, each]),
      value,
    );
  }
  const state = { value, required: Boolean(value), placeholder: !value && "default" };
  if (COUNTS.includes(name)) {
    return input(name, { type: "number", min: (name === "partitions" && value) || 1, ...state });
  }
  // As text, because a number of JavaScript would round the largest limits.
  return input(name, { pattern: "-1|\\d+", title: "A whole number, or -1", ...state });
}

/** @param {Values} changes */
function bodyOf({
  partitions,
  replicas,
  key_index,
  protected: isProtected,
  loss_guard,
  ...config
}) {
  return {
    partitions: partitions && Number(partitions),
    replicas: replicas && Number(replicas),
    config: {
      ...config,
      key_index: key_index && key_index === "true",
      protected: isProtected && isProtected === "true",
      loss_guard: loss_guard && loss_guard === "true",
    },
  };
}

/** @param {Content[]} content */
export function formOf(...content) {
  return h("form", { class: "stack", onsubmit: (event) => event.preventDefault() }, content);
}
