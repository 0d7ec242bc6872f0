/** The connections of clients to all nodes. */

import { h } from "../lib/dom.js";
import { number, time } from "../lib/format.js";
import { request } from "../lib/http.js";
import { filtered, live } from "../lib/live.js";
import { text } from "../lib/payload.js";
import { heading } from "../lib/widgets.js";

/**
 * @typedef {{node: string, address: string, protocol: string, principal: string | null,
 *   since_ms: number}} Client
 * @typedef {{clients: Client[], total: number, silent_nodes: string[]}} Clients
 */

/** @type {import("../lib/widgets.js").Column<Client>[]} */
const COLUMNS = [
  {
    title: "Principal",
    kind: "name",
    cell: ({ principal }) =>
      principal === null ? h("span", { class: "muted" }, "none") : text(principal),
  },
  { title: "Address", kind: "wide", cell: (client) => text(client.address) },
  { title: "Protocol", cell: (client) => client.protocol },
  { title: "Node", optional: true, cell: (client) => text(client.node) },
  { title: "Since", optional: true, cell: (client) => time(client.since_ms) },
];

/** @type {import("../lib/page.js").View} */
export function clientsView(page) {
  /** @param {Client} client */
  const key = (client) =>
    [client.principal, client.address, client.protocol, client.node].join(" ");
  const redraw = () => list.redraw();
  const hint = "Filter clients";
  const draw = filtered(page, { label: "Clients", hint, columns: COLUMNS, key, redraw });
  /** @returns {Promise<Clients>} */
  const load = () => request(page.signal, ["cluster", "clients"]);
  const list = live(page.signal, load, ({ clients, total, silent_nodes }) => [
    draw(clients),
    total > clients.length && note(`These are the oldest of ${number(total)} connections.`),
    silent_nodes.length > 0 && note("No response from ", text(silent_nodes.join(", ")), "."),
    note("A connection of gRPC or HTTP is listed until 10 s after its last request or stream."),
  ]);
  return [heading("Clients"), list.element];
}

/** @param {import("../lib/dom.js").Content[]} content */
function note(...content) {
  return h("p", { class: "muted" }, content);
}
