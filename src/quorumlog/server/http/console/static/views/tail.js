/** The records of a topic as they arrive, the newest first. */

import * as api from "../lib/api.js";
import { h, update } from "../lib/dom.js";
import { commandLine, number, plural } from "../lib/format.js";
import { ApiError } from "../lib/http.js";
import { sleep, visible } from "../lib/live.js";
import { openRecords, partitionField, recordTable } from "../lib/records.js";
import { badge, empty, failure, notice } from "../lib/widgets.js";

/** @import {Page} from "../lib/page.js" */
/** @import {LogRecord} from "../lib/types.js" */

const MAX_ROWS = 200;
const DRAW_MS = 250;
const RECONNECT_MS = 1000;
/** If more records arrive in a second, the tail skips ahead: no one can read them, and they would
 * load the node and make the tail fall behind. */
const MAX_RECORDS_PER_S = 2000;

const STATES = /** @type {const} */ ({
  connecting: "neutral",
  live: "good",
  paused: "warning",
  reconnecting: "warning",
  ended: "bad",
});

/** @type {import("./topic.js").Tab} */
export function tailTab(page, topic) {
  openRecords(page);
  const { element, control, filter } = partitionField(page, topic.partitions.length);
  control.onchange = () => page.go({ partition: control.value });
  const tail = new Tail(page, filter);
  return [h("div", { class: "bar" }, element, tail.controls), tail.messages, tail.rows];
}

class Tail {
  controls = h("div", { class: "controls" });
  messages = h("div", { class: "stack" });
  // Rows must not move while the user points at them or has the focus there.
  rows = h("div", { class: "stack", onpointerdown: () => this.#hold() });

  #page;
  /** @type {LogRecord[]} */
  #newest = [];
  #count = 0;
  /** @type {string | undefined} */
  #cursor;
  /** The count when the user paused, or null. @type {number | null} */
  #pausedAt = null;
  /** @type {keyof typeof STATES} */
  #state = "connecting";
  /** @type {import("../lib/dom.js").Content} */
  #problem;
  #hasSkipped = false;
  #isDrawDue = false;

  /**
   * @param {Page} page
   * @param {number[]} partitions none: all
   */
  constructor(page, partitions) {
    this.#page = page;
    this.rows.addEventListener("focusin", () => this.#hold());
    this.#draw();
    void this.#follow(partitions);
  }

  /** @param {number[]} partitions */
  async #follow(partitions) {
    await visible();
    while (!this.#page.signal.aborted && this.#state !== "ended") {
      // A browser has six connections to a node for all tabs, so a hidden tab must not keep one.
      const connection = new AbortController();
      const signal = AbortSignal.any([this.#page.signal, connection.signal]);
      const release = () => document.hidden && connection.abort();
      document.addEventListener("visibilitychange", release, { signal });
      try {
        await this.#receive(signal, partitions);
      } catch (error) {
        if (!signal.aborted) this.#fail(error);
      }
      connection.abort();
      await sleep(RECONNECT_MS);
      await visible();
    }
  }

  /**
   * Returns if records arrive too fast.
   * @param {AbortSignal} signal
   * @param {number[]} partitions
   */
  async #receive(signal, partitions) {
    const isTooFast = rateLimit();
    const parameters = { partition: partitions, cursor: this.#cursor };
    for await (const { records, cursor } of api.follow(signal, this.#page.name, parameters)) {
      this.#cursor = cursor ?? this.#cursor;
      this.#add(records);
      if (isTooFast(records.length)) {
        [this.#cursor, this.#hasSkipped] = [undefined, true];
        return;
      }
    }
  }

  /** @param {unknown} error */
  #fail(error) {
    this.#state = error instanceof ApiError && error.isTemporary ? "reconnecting" : "ended";
    this.#problem = failure(error);
    this.#draw();
  }

  /** @param {LogRecord[]} records */
  #add(records) {
    [this.#state, this.#problem] = ["live", null];
    this.#count += records.length;
    this.#newest = [...records.toReversed(), ...this.#newest].slice(0, MAX_ROWS);
    if (this.#isDrawDue) return;
    this.#isDrawDue = true;
    setTimeout(() => requestAnimationFrame(() => this.#draw()), DRAW_MS);
  }

  #hold() {
    if (this.#pausedAt === null && this.#count) this.#toggle();
  }

  #toggle() {
    this.#pausedAt = this.#pausedAt === null ? this.#count : null;
    this.#draw();
  }

  #draw() {
    this.#isDrawDue = false;
    const pausedAt = this.#pausedAt;
    const state = this.#state === "live" && pausedAt !== null ? "paused" : this.#state;
    const button =
      state === "ended"
        ? h("button", { type: "button", onclick: () => this.#page.go({}) }, "Start again")
        : h(
            "button",
            { type: "button", onclick: () => this.#toggle() },
            pausedAt === null ? "Pause" : "Resume",
          );
    const counts = [
      `${plural(this.#count, "record")} received`,
      pausedAt !== null && `${number(this.#count - pausedAt)} since the pause`,
      pausedAt === null && this.#count > MAX_ROWS && `the newest ${MAX_ROWS} shown`,
    ];
    update(
      this.controls,
      button,
      h("span", { role: "status" }, badge(state, STATES[state])),
      h("span", { class: "muted" }, counts.filter(Boolean).join(", ")),
    );
    const skipped = `More than ${number(MAX_RECORDS_PER_S)} records arrived in a second, so the tail has skipped some. Records and Search have all of them.`;
    update(this.messages, this.#problem, this.#hasSkipped && notice("neutral", skipped));
    if (pausedAt !== null) return;
    const command = commandLine("echo hello | quorumlog produce", [this.#page.name]);
    const waiting =
      state !== "ended" &&
      empty("Waiting for records", "New records appear here when they are committed.", command);
    update(this.rows, this.#count ? recordTable(this.#page, this.#newest) : waiting);
  }
}

/** Returns a function that counts records, and tells whether this second has had too many. */
function rateLimit() {
  let [sinceMs, total] = [performance.now(), 0];
  return (/** @type {number} */ count) => {
    if (performance.now() - sinceMs > 1000) [sinceMs, total] = [performance.now(), 0];
    total += count;
    return total > MAX_RECORDS_PER_S;
  };
}
