// The busiest clients, connections and paths of this gateway, as in `zk top`.

import { request } from "./api.js";
import { count, faint, link, make, size, table, update, visible, warning } from "./dom.js";
import { POLL_INTERVAL, follow, repeat } from "./fleet.js";
import { TOP, address, addressOfNode, isIn } from "./paths.js";

const ORDERS = ["requests", "bytes", "watches", "latency"];

const named = (name) => name && (isIn(name, TOP) ? link(addressOfNode(name), name) : visible(name));

const section = (title, first, last, rows) => [
  make("h2", {}, title),
  rows.length === 0 ? faint("None.") : table(title,
    [first, ">Requests/s", ">Bytes/s", ">Watches", ">New watches/s", ">Stalled", ">Mean ms", ">Max ms", last],
    rows.map((row) => ({
      cells: [
        [named(row.name), row.session && make("small", {}, ` ${row.session}`)], count(row.requests_per_second),
        size(row.bytes_per_second), count(row.watches), count(row.watches_per_second), count(row.stalled),
        count(row.mean_latency_ms), count(row.max_latency_ms), named(row.busiest),
      ],
    }))),
];

export const clientsView = ({ pattern, parameters }, signal) => {
  const by = ORDERS.includes(parameters.by) ? parameters.by : ORDERS[0];
  const order = (name) => make("a", { href: address(pattern, { view: "clients", by: name }), ariaCurrent: name === by ? "true" : null }, name);
  const tables = make("div", {});
  let problem = "loading";
  follow({});
  repeat(POLL_INTERVAL, signal, async () => {
    try {
      const deadline = AbortSignal.any([signal, AbortSignal.timeout(2 * POLL_INTERVAL)]);
      const { seconds, total, clients, connections, paths } = await request("top", { query: { by, limit: 20 }, signal: deadline });
      problem = null;
      update(tables,
        faint(`All clients of this gateway, on all paths, in the last ${count(seconds)} s: ${count(total.requests_per_second)} requests`
          + ` and ${size(total.bytes_per_second)} a second. Clients that connect directly to a cell are not counted.`),
        section("Clients", "Address", "Busiest path", clients), section("Connections", "Connection", "Busiest path", connections),
        section("Paths", "Path", "Busiest client", paths));
    } catch (error) {
      problem = "no figures";
      update(tables, warning(error.message));
    }
  });
  const element = make("div", {}, make("p", { className: "choices" }, "Sort by", ORDERS.map(order)), tables);
  return { element, status: () => problem };
};
