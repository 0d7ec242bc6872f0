/** Shows the data of users: on one line in a table, or whole with a choice of formats. */

import { hex, hexPieces, isJson, jsonPieces, linePieces, textPieces, utf8 } from "./bytes.js";
import { h, update } from "./dom.js";
import { size } from "./format.js";

/** @import {Piece} from "./bytes.js" */

export const PREVIEW_BYTES = 256;

// A browser needs seconds to lay out a value of 1 MiB, so it gets one portion at a time.
const PORTION_CHARACTERS = 65_536;
const PORTION_PIECES = 4096;

/**
 * Returns a name, key or message of a user on one line.
 * @param {string} value
 */
export function text(value) {
  return h("bdi", { class: "data" }, Array.from(linePieces(value), nodeOf));
}

/**
 * As `text`, for places that take no elements, such as attributes and options.
 * @param {string} value
 */
export function printable(value) {
  return Array.from(linePieces(value), (piece) => piece.text).join("");
}

/**
 * Returns the beginning of bytes on one line: as text if they are UTF-8, otherwise in hex.
 * @param {Uint8Array | null} bytes
 * @param {number} [sizeBytes] of the whole value, if `bytes` is only its beginning
 */
export function preview(bytes, sizeBytes = bytes?.length ?? 0) {
  if (!bytes?.length) return h("span", { class: "absent" }, bytes ? "empty" : "none");
  const isCut = sizeBytes > PREVIEW_BYTES;
  const decoded = utf8(bytes.subarray(0, PREVIEW_BYTES), isCut);
  const shown =
    decoded === null
      ? [h("span", { class: "escape" }, "hex"), ` ${hex(bytes.subarray(0, PREVIEW_BYTES))}`]
      : Array.from(linePieces(decoded), nodeOf);
  return h("bdi", { class: "data" }, shown, isCut && "…");
}

/**
 * Returns the text that a search has found, marked, between the bytes around it.
 * @param {import("./types.js").Match} match
 */
export function excerpt({ position, size_bytes, before, text, after }) {
  const parts = [before, text, after];
  const isText = parts.every((part) => utf8(part) !== null);
  const [left, found, right] = parts.map((part) =>
    isText ? Array.from(linePieces(utf8(part) ?? ""), nodeOf) : hex(part),
  );
  const gap = !isText && " ";
  return h(
    "bdi",
    { class: "data excerpt" },
    !isText && [h("span", { class: "escape" }, "hex"), " "],
    position > before.length && "…",
    [left, gap, h("mark", {}, found), gap, right],
    position + text.length + after.length < size_bytes && "…",
  );
}

/**
 * Returns a section with a whole value, in the format that suits it best.
 * @param {string} name can be that of a header
 * @param {Uint8Array<ArrayBuffer> | null} bytes
 */
export function viewer(name, bytes) {
  const title = printable(name);
  if (!bytes?.length) return h("section", {}, h("h3", {}, title), h("p", {}, preview(bytes)));
  const formats = formatsOf(bytes);
  const choice = h("fieldset", { class: "segments", "aria-label": `Format of the ${title}` });
  const output = h("div");
  /** @param {string} chosen */
  const show = (chosen) => {
    const buttons = Object.entries(formats).map(([format, pieces]) => {
      const state = { "aria-pressed": String(format === chosen), disabled: !pieces };
      return h("button", { type: "button", onclick: () => show(format), ...state }, format);
    });
    update(choice, buttons);
    output.replaceChildren(...portions(title, chosen, formats[chosen]?.() ?? [].values()));
  };
  show(formats.JSON ? "JSON" : utf8(bytes) === null ? "Hex" : "Text");
  return h(
    "section",
    {},
    h(
      "div",
      { class: "bar" },
      h("h3", {}, title, h("span", { class: "count" }, size(bytes.length))),
      choice,
      h("button", { type: "button", onclick: () => download(title, bytes) }, "Download"),
    ),
    output,
  );
}

/**
 * @param {Uint8Array} bytes
 * @returns {Record<string, (() => Iterator<Piece>) | null>}
 */
function formatsOf(bytes) {
  const decoded = utf8(bytes);
  return {
    JSON: decoded !== null && isJson(decoded) ? () => jsonPieces(decoded) : null,
    Text: () => textPieces(decoded ?? new TextDecoder().decode(bytes)),
    Hex: () => hexPieces(bytes),
  };
}

/**
 * @param {string} title
 * @param {string} format
 * @param {Iterator<Piece>} pieces
 */
function portions(title, format, pieces) {
  const label = { role: "group", "aria-label": `${title} as ${format}` };
  const block = h("pre", { class: format.toLowerCase(), tabindex: 0, ...label });
  let next = pieces.next();
  const add = () => {
    const nodes = [];
    let characters = 0;
    while (!next.done && characters < PORTION_CHARACTERS && nodes.length < PORTION_PIECES) {
      characters += next.value.text.length;
      nodes.push(nodeOf(next.value));
      next = pieces.next();
    }
    block.append(...nodes);
    if (next.done && document.activeElement === more) block.focus({ preventScroll: true });
    more.hidden = Boolean(next.done);
  };
  const more = h("button", { type: "button", onclick: add }, "Show more");
  add();
  return [block, more];
}

/** @param {Piece} piece */
function nodeOf(piece) {
  return piece.kind ? h("span", { class: piece.kind }, piece.text) : piece.text;
}

/**
 * @param {string} title
 * @param {Uint8Array<ArrayBuffer>} bytes
 */
function download(title, bytes) {
  const href = URL.createObjectURL(new Blob([bytes], { type: "application/octet-stream" }));
  h("a", { href, download: `${title.toLowerCase().replace(/[^\w-]+/g, "_")}.bin` }).click();
  URL.revokeObjectURL(href);
}
