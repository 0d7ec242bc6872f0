/** Turns the bytes of users into pieces of text: as JSON, as text or in hex. */

/** @typedef {{text: string, kind?: string}} Piece `kind` is a class of the style sheet. */

/** Characters that are invisible, or that change how their neighbours are shown. */
const HIDDEN = /((?![\n\t])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}])/u;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"(\s*:)?|\{\s*\}|\[\s*\]|[{}[\],]|[^\s{}[\],]+/g;
const MAX_INDENT = 40;
const TEXT_PIECE = 1024;
const HEX_LINE = 16;

/** @param {string} base64 */
export function fromBase64(base64) {
  return fromLatin1(atob(base64));
}

/** @param {Uint8Array} bytes */
export function percentEncoded(bytes) {
  const text = Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
  return text.replace(/[^\w.~-]/g, (each) => `%${digits(each.charCodeAt(0), 2)}`);
}

/** @param {string} text */
export function percentDecoded(text) {
  const ascii = text.toWellFormed().replace(/\P{ASCII}+/gu, encodeURIComponent);
  return fromLatin1(
    ascii.replace(/%([\da-f]{2})/gi, (_, code) => String.fromCharCode(Number.parseInt(code, 16))),
  );
}

/** @param {string} text with one character for each byte */
function fromLatin1(text) {
  const bytes = new Uint8Array(text.length);
  for (let at = 0; at < text.length; at++) bytes[at] = text.charCodeAt(at);
  return bytes;
}

/**
 * Returns null unless the bytes are UTF-8.
 * @param {Uint8Array} bytes
 * @param {boolean} isCut whether the last character may be incomplete
 */
export function utf8(bytes, isCut = false) {
  try {
    const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
    return decoder.decode(bytes, { stream: isCut });
  } catch {
    return null;
  }
}

/** @param {string} text */
export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/**
 * Hidden characters become escapes, which are marked, so that no text can imitate one.
 * @param {string} text
 * @param {string} [kind]
 * @returns {Generator<Piece>}
 */
export function* textPieces(text, kind) {
  for (const [run] of text.matchAll(new RegExp(`.{1,${TEXT_PIECE}}`, "gsu"))) {
    for (const [at, part] of run.split(HIDDEN).entries()) {
      if (at % 2) yield { text: escaped(part), kind: "escape" };
      else if (part) yield { text: part, kind };
    }
  }
}

/**
 * As `textPieces`, with escapes for line breaks and tabs too.
 * @param {string} text
 * @returns {Generator<Piece>}
 */
export function* linePieces(text) {
  for (const [at, part] of text.split(/([\n\t])/).entries()) {
    if (at % 2) yield { text: escaped(part), kind: "escape" };
    else yield* textPieces(part);
  }
}

/**
 * Indents valid JSON. It works on the tokens, because parsing would round large numbers, reorder
 * names and drop repeated ones.
 * @param {string} text
 * @returns {Generator<Piece>}
 */
export function* jsonPieces(text) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT))}`;
  for (const [token, colon] of text.matchAll(JSON_TOKEN)) {
    if (token === "{" || token === "[") {
      depth++;
      yield { text: token + newLine() };
    } else if (token === "}" || token === "]") {
      depth--;
      yield { text: newLine() + token };
    } else if (token === ",") {
      yield { text: token + newLine() };
    } else if (colon) {
      yield* textPieces(token.slice(0, -colon.length), "json-name");
      yield { text: ": " };
    } else if (token.startsWith('"')) {
      yield* textPieces(token, "json-string");
    } else {
      yield* textPieces(token.replace(/\s/g, ""), "json-literal");
    }
  }
}

/**
 * @param {Uint8Array} bytes
 * @returns {Generator<Piece>}
 */
export function* hexPieces(bytes) {
  for (let at = 0; at < bytes.length; at += HEX_LINE) {
    const line = bytes.subarray(at, at + HEX_LINE);
    const ascii = String.fromCharCode(...line).replace(/[^ -~]/g, ".");
    yield { text: `${digits(at, 8)}  `, kind: "muted" };
    yield { text: `${hex(line).padEnd(3 * HEX_LINE)} ${ascii}\n` };
  }
}

/** @param {Uint8Array} bytes */
export function hex(bytes) {
  return Array.from(bytes, (byte) => digits(byte, 2)).join(" ");
}

/** @param {string} character */
function escaped(character) {
  const code = character.codePointAt(0) ?? 0;
  const short = { "\n": "\\n", "\r": "\\r", "\t": "\\t" }[character];
  return short ?? (code < 0x100 ? `\\x${digits(code, 2)}` : `\\u{${digits(code, 4)}}`);
}

/**
 * @param {number} value
 * @param {number} width
 */
function digits(value, width) {
  return value.toString(16).padStart(width, "0");
}
