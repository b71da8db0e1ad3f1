// The busiest clients of this gateway, or of the servers of a cell, as in `zk top`.

import { request } from "./api.js";
import { count, faint, link, make, size, table, update, visible, warning } from "./dom.js";
import { POLL_INTERVAL, cellNamed, fleet, follow, repeat } from "./fleet.js";
import { TOP, address, addressOfNode, cellOf, isIn, literal } from "./paths.js";

const ORDERS = ["requests", "bytes", "watches", "latency"];
const SERVER_ORDERS = ["requests", "latency"];
/** How long the web UI waits for a sample of the servers, in milliseconds. The first one surveys all members. */
const SAMPLE_TIMEOUT = 30_000;

/** `zk ui` has no clients of its own. The first reply says so. */
let hasOwnClients = true;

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

const serverSection = (title, first, rows) => [
  make("h2", {}, title),
  rows.length === 0 ? faint("None.") : table(title,
    [first, ">Connections", ">Requests/s", ">Queued", ">Mean ms", "Last operation", "Session", "Server"],
    rows.map(({ name, connections, requests_per_second: rate, queued, busiest }) => ({
      cells: [
        visible(name), count(connections), count(rate), count(queued), count(busiest.mean_latency_ms),
        visible(busiest.last_operation), visible(busiest.session), visible(busiest.server),
      ],
    }))),
];

const gatewayTables = async (by, signal) => {
  const deadline = AbortSignal.any([signal, AbortSignal.timeout(2 * POLL_INTERVAL)]);
  const { seconds, total, clients, connections, paths } = await request("top", { query: { by, limit: 20 }, signal: deadline });
  return [
    faint(`All clients of this gateway, on all paths, in the last ${count(seconds)} s: ${count(total.requests_per_second)} requests`
      + ` and ${size(total.bytes_per_second)} a second. Clients that connect directly to a cell are not counted.`
      + " Paths below a node that you cannot list count for that node."),
    section("Clients", "Address", "Busiest path", clients), section("Connections", "Connection", "Busiest path", connections),
    section("Paths", "Path", "Busiest client", paths),
  ];
};

const serverTables = async (pattern, by, signal) => {
  const cells = fleet.cells.size > 0 ? [...fleet.cells.values()] : (await request("cells", { signal })).cells;
  const wanted = literal(cellOf(pattern) ?? "");
  const name = wanted && wanted !== "local" ? wanted : (cellNamed("local") ?? cells[0]).name;
  const deadline = AbortSignal.any([signal, AbortSignal.timeout(SAMPLE_TIMEOUT)]);
  const { requests_per_second: rate, clients, connections, unchecked } = await request("traffic", { query: { cell: name, by }, signal: deadline });
  return [
    make("p", { className: "summary" }, `The servers of ${name} get ${count(rate)} requests a second.`),
    faint("This includes the clients of other cells on the same servers. Choose another cell in the list of cells."),
    unchecked.map((why) => warning(`Not included: ${why}`)),
    serverSection("Clients", "Address", clients), serverSection("Connections", "Connection", connections),
  ];
};

export const clientsView = ({ pattern, parameters }, signal) => {
  const element = make("div", {}, faint("Measuring"));
  const choice = (text, changes, isCurrent) =>
    make("a", { href: address(pattern, { ...parameters, ...changes }), ariaCurrent: isCurrent ? "true" : null }, text);
  let problem = "loading";
  const draw = async () => {
    const isOfServers = !hasOwnClients || parameters.of === "servers";
    const orders = isOfServers ? SERVER_ORDERS : ORDERS;
    const by = orders.includes(parameters.by) ? parameters.by : orders[0];
    let tables;
    try {
      tables = await (isOfServers ? serverTables(pattern, by, signal) : gatewayTables(by, signal));
      problem = null;
    } catch (error) {
      if (!isOfServers && error.status === 404) {
        hasOwnClients = false;
        return draw();
      }
      problem = "no figures";
      tables = [warning(error.message)];
    }
    return update(element,
      hasOwnClients && make("p", { className: "choices" }, "Clients of",
        choice("this gateway", { of: null }, !isOfServers), choice("a cell's servers", { of: "servers" }, isOfServers)),
      make("p", { className: "choices" }, "Sort by", orders.map((name) => choice(name, { by: name }, name === by))),
      ...tables);
  };
  follow({});
  repeat(POLL_INTERVAL, signal, draw);
  return { element, status: () => problem };
};
