/** Requests to the JSON API of the node that served the console, with the token of the user. */

import { percentEncoded } from "./bytes.js";

const API = new URL("../v1/", document.baseURI);
const TOKEN = "quorumlog-token";
const TIMEOUT_MS = 40_000;
/** The node sends a comment every 10 s on an idle stream. */
const SILENCE_MS = 30_000;

/**
 * Values are percent-encoded byte by byte, and an array repeats its parameter.
 * @typedef {string | number | boolean | Uint8Array} Parameter
 * @typedef {Record<string, Parameter | Parameter[] | null | undefined>} Parameters
 */

export class ApiError extends Error {
  /** @param {{error: string, message: string, retryable?: boolean}} body */
  constructor({ error, message, retryable = false }) {
    super(message);
    this.code = error;
    this.isTemporary = retryable;
  }

  /** `UNKNOWN_TOPIC` has the title "Unknown topic". */
  get title() {
    return this.code.charAt(0) + this.code.slice(1).toLowerCase().replaceAll("_", " ");
  }
}

/**
 * Keeps the token for this tab. It is never in a cookie, so no other site can make use of it.
 * @param {string | null} token
 */
export function setToken(token) {
  if (token === null) sessionStorage.removeItem(TOKEN);
  else sessionStorage.setItem(TOKEN, token);
}

export function hasToken() {
  return sessionStorage.getItem(TOKEN) !== null;
}

/**
 * Returns the JSON of the response. `method` is for a request with a `body`.
 * @param {AbortSignal} signal
 * @param {string[]} path
 * @param {Parameters} parameters
 * @param {unknown} [body]
 * @returns {Promise<any>}
 */
export async function request(signal, path, parameters = {}, body = undefined, method = "POST") {
  const limited = AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]);
  try {
    return await (await send(limited, path, parameters, body, method)).json();
  } catch (error) {
    throw explained(signal, error);
  }
}

/**
 * Yields the server-sent events of a response in groups, as they arrive. `EventSource` cannot send
 * a token. The stream always ends with an error.
 * @param {AbortSignal} signal
 * @param {string[]} path
 * @param {Parameters} parameters
 * @returns {AsyncGenerator<Record<string, string>[]>}
 */
export async function* events(signal, path, parameters) {
  const connection = new AbortController();
  let timer = setTimeout(() => connection.abort(), TIMEOUT_MS);
  try {
    const response = await send(AbortSignal.any([signal, connection.signal]), path, parameters);
    const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (let read = await reader?.read(); read?.value; read = await reader?.read()) {
      clearTimeout(timer);
      timer = setTimeout(() => connection.abort(), SILENCE_MS);
      const blocks = (rest + read.value).split("\n\n");
      rest = blocks.pop() ?? "";
      const received = blocks.map(fieldsOf);
      yield received.filter((each) => each.event !== "error");
      const failed = received.find((each) => each.event === "error");
      if (failed?.data) throw refusal(JSON.parse(failed.data));
    }
    throw noConnection();
  } catch (error) {
    throw explained(signal, error);
  } finally {
    clearTimeout(timer);
    connection.abort();
  }
}

/** @param {string} block */
function fieldsOf(block) {
  const lines = block.matchAll(/(?:^|\n)(\w+): ?([^\n]*)/g);
  return Object.fromEntries(Array.from(lines, ([, name = "", value = ""]) => [name, value]));
}

/**
 * @param {AbortSignal} signal
 * @param {string[]} path
 * @param {Parameters} parameters
 * @param {unknown} [body]
 * @param {string} [method]
 */
async function send(signal, path, parameters, body, method) {
  const url = new URL(path.map(encodeURIComponent).join("/"), API);
  url.search = Object.entries(parameters)
    .flatMap(([name, values]) => [values ?? []].flat().map((each) => `${name}=${encoded(each)}`))
    .join("&");
  const headers = new Headers(body ? { "Content-Type": "application/json" } : {});
  if (hasToken()) headers.set("Authorization", `Bearer ${sessionStorage.getItem(TOKEN)}`);
  const sending = body ? { method, body: JSON.stringify(body) } : {};
  const response = await fetch(url, { signal, headers, redirect: "error", ...sending });
  if (response.ok) return response;
  if (response.headers.get("Content-Type")?.includes("json")) throw refusal(await response.json());
  throw new ApiError({
    error: "UNEXPECTED_RESPONSE",
    message: `the node or a proxy has responded with status ${response.status}`,
    retryable: response.status >= 500,
  });
}

/** @param {Parameter} value */
function encoded(value) {
  return percentEncoded(value instanceof Uint8Array ? value : new TextEncoder().encode(`${value}`));
}

/** @param {ConstructorParameters<typeof ApiError>[0]} body */
function refusal(body) {
  const error = new ApiError(body);
  if (error.code === "UNAUTHENTICATED") dispatchEvent(new ErrorEvent("unauthenticated", { error }));
  return error;
}

/**
 * @param {AbortSignal} signal
 * @param {unknown} error
 */
function explained(signal, error) {
  if (signal.aborted) return new ApiError({ error: "CANCELLED", message: "the view was closed" });
  return error instanceof ApiError ? error : noConnection();
}

function noConnection() {
  return new ApiError({
    error: "NO_CONNECTION",
    message: `${API.host} does not respond: wait for this node, or open the console of another one`,
    retryable: true,
  });
}
