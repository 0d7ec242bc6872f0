/** The rates of nodes and topics, as figures and small charts. */

import { h } from "./dom.js";
import { duration, number, size } from "./format.js";
import { figures } from "./widgets.js";

/** @import {Rates} from "./types.js" */

/** A node keeps this many intervals. A chart always has room for all, so its scale of time stays. */
const INTERVALS = 60;
const HEIGHT = 20;

const SERIES = /** @type {const} */ ([
  ["records_in", "Records in", count],
  ["bytes_in", "Bytes in", bytes],
  ["records_out", "Records out", count],
  ["bytes_out", "Bytes out", bytes],
]);

/**
 * Returns the four rates of the sum of `parts`, each with its chart.
 * @param {(Rates | null)[]} parts
 */
export function rateFigures(parts) {
  const known = parts.filter((each) => each !== null);
  if (!known[0]) return h("p", { class: "muted" }, "The nodes have not reported their rates.");
  const intervalS = known[0].interval_s;
  return figures(
    SERIES.map(([name, title, shown]) => {
      const series = sum(known.map((each) => each[name]));
      const peak = `peak ${shown(Math.max(...series))}/s, last ${duration(intervalS * series.length)}`;
      return [title, `${shown(series.at(-1) ?? 0)}/s`, [chart(series), peak]];
    }),
  );
}

/**
 * Returns the columns for the records and bytes in and out. The charts show the bytes.
 * @param {{hasCharts: boolean}} options
 * @returns {import("./widgets.js").Column<{rates: Rates | null}>[]}
 */
export function rateColumns({ hasCharts }) {
  /** @type {(records: number[], sizes: number[]) => import("./dom.js").Content} */
  const cell = (records, sizes) => {
    const [now = 0, nowBytes = 0] = [records.at(-1), sizes.at(-1)];
    const shown =
      now || nowBytes ? [count(now), h("span", { class: "count" }, bytes(nowBytes))] : "0";
    return [shown, hasCharts && chart(sizes)];
  };
  return /** @type {const} */ (["in", "out"]).map((way) => ({
    title: way === "in" ? "In/s" : "Out/s",
    kind: "number",
    optional: !hasCharts,
    cell: ({ rates }) => (rates ? cell(rates[`records_${way}`], rates[`bytes_${way}`]) : "?"),
  }));
}

/** @param {number} value */
function count(value) {
  return number(value < 10 ? Math.round(10 * value) / 10 : Math.round(value));
}

/** @param {number} value */
function bytes(value) {
  return size(Math.round(value));
}

/**
 * A node that has just started has a shorter series, so they are aligned at their ends.
 * @param {number[][]} all
 */
function sum(all) {
  const length = Math.max(...all.map((each) => each.length));
  return Array.from({ length }, (_, at) =>
    all.reduce((total, each) => total + (each.at(at - length) ?? 0), 0),
  );
}

/**
 * Returns a chart from 0 to the peak, with a step for each interval.
 * @param {number[]} series
 */
function chart(series) {
  const namespace = "http://www.w3.org/2000/svg";
  const [peak, start] = [Math.max(...series) || 1, INTERVALS - series.length];
  const steps = series.map((each) => `V${(HEIGHT * (1 - each / peak)).toFixed(1)}h1`).join("");
  const picture = document.createElementNS(namespace, "svg");
  picture.setAttribute("class", "chart");
  picture.setAttribute("viewBox", `0 0 ${INTERVALS} ${HEIGHT}`);
  picture.setAttribute("preserveAspectRatio", "none");
  picture.setAttribute("aria-hidden", "true");
  const path = picture.appendChild(document.createElementNS(namespace, "path"));
  path.setAttribute("d", `M${start} ${HEIGHT}${steps}V${HEIGHT}`);
  return picture;
}
