// The overview: each cell with its servers, its replica lag, and charts of the last five minutes.

import { request } from "./api.js";
import { age, badge, count, counted, duration, faint, link, make, table, update, visible, warning } from "./dom.js";
import { POLL_INTERVAL, fleet, follow, repeat } from "./fleet.js";
import { TOP, address } from "./paths.js";

/** The shortest time that a chart spans, in milliseconds. */
const MIN_SPAN = 30_000;
/** The series of a sample, after its time. */
const SERIES = ["requests/s", "ms per poll", "connections", "nodes"];
const ORDER = ["down", "degraded"];

const svg = (tag, attributes, ...children) => {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  Object.entries(attributes).forEach(([name, value]) => element.setAttribute(name, value));
  element.append(...children);
  return element;
};

/** A chart that starts at 0. It has a gap where no server replied. */
const chart = (history, name, index, isDown) => {
  const values = history.map((sample) => sample[index + 1]);
  const [end, max] = [history.at(-1)?.[0], Math.max(0, ...values)];
  const span = Math.max(end - history[0]?.[0] || 0, MIN_SPAN);
  const step = (value, at) => {
    const point = `${(100 - ((end - history[at][0]) / span) * 100).toFixed(1)} ${(28 - (value / (max || 1)) * 26).toFixed(1)}`;
    return value === null ? "" : (values[at - 1] ?? null) === null ? `M${point}h0` : `L${point}`;
  };
  const label = `${name} in the last ${duration(span)}, at most ${count(max)}`;
  return make("figure", { title: label },
    svg("svg", { viewBox: "0 0 100 30", preserveAspectRatio: "none", role: "img", "aria-label": label },
      svg("path", { d: values.map(step).join("") })),
    make("figcaption", {}, make("b", {}, count(isDown ? null : values.at(-1))), ` ${name}`, make("div", {}, `max ${count(max)}`)));
};

const serverRow = (server, _, all) => {
  const isShared = all.some((other) => other !== server && other.host === server.host);
  const isServing = server.role && !["no quorum", "read-only"].includes(server.role);
  const text = (value) => value && visible(value, 100);
  return {
    cells: [
      make("span", { className: `state ${isServing ? "up" : "down"}` }, text(isShared ? server.address : server.host)),
      text(server.error ?? server.role), text(server.version),
      typeof server.latency_ms === "number" ? `${count(server.latency_ms)} ms` : null, count(server.nodes), count(server.connections),
      count(server.outstanding),
    ],
  };
};

const lagOf = ({ role, lag_seconds: seconds, lag_changes: changes, progress }) => {
  if (role === "primary") return "primary";
  if (role === "former-primary") return "former primary";
  if (progress) return `replica; ${progress}`;
  return seconds === null ? "lag unknown" : `replica, lag ${count(seconds)} s, ${counted(changes, "write")} behind`;
};

const ensemble = ({ servers, history, replication, changed_at: changedAt }, index, { length }) => [
  length > 1 && make("h3", {}, `Ensemble ${index + 1}: ${replication ? lagOf(replication) : "lag unknown"}`),
  make("div", { className: "charts" }, SERIES.map((name, series) => chart(history, name, series, !servers.some(({ role }) => role)))),
  table("Servers", ["Server", "Role", "Version", ">Latency", ">Nodes", ">Clients", ">Queued"], servers.map(serverRow)),
  changedAt && make("small", {}, "A server last changed its role ", age(changedAt), " ago."),
];

const forecast = ({ ready, ensemble: number, risks }) => [
  make("h3", {}, ready ? `Failover: would succeed, to ensemble ${number}` : "Failover: would be refused"),
  risks.map(({ text, refused }) => (refused ? warning(text) : faint(text))),
];

const card = ({ name, state, error, local, ensembles, failover }) => make("section", { className: `card ${state}`, ariaLabel: name },
  make("h2", {}, link(address(`${TOP}/${name}`), name), badge(state, state), local && badge("local", "")),
  error && warning(error),
  failover ? forecast(failover).flat() : [],
  ensembles.flatMap(ensemble));

export const overview = (_, signal) => {
  const element = make("div", {});
  let [cells, problem, asked, shown, known] = [null, null, 0, 0, ""];
  const draw = () => {
    // The event stream is ahead of the polls.
    const current = cells.map((cell) => ({ ...cell, ...fleet.cells.get(cell.name) }));
    const rank = ({ state }) => (ORDER.includes(state) ? ORDER.indexOf(state) : ORDER.length);
    update(element, make("div", { className: "cards" }, current.sort((one, other) => rank(one) - rank(other)).map(card)),
      faint("Charts show up to five minutes. Latency is a server's own average since its start. Servers are polled in turn, and replica lag every 15 s."));
  };
  const load = async () => {
    const number = ++asked;
    try {
      const reply = await request("cells", { signal: AbortSignal.any([signal, AbortSignal.timeout(2 * POLL_INTERVAL)]) });
      if (number < shown) return;
      [cells, problem, shown] = [reply.cells, null, number];
      draw();
    } catch {
      problem = "no reply from the gateway";
    }
  };
  const onStatus = () => {
    const status = JSON.stringify([...fleet.cells.values()]);
    if (status === known || !cells) return;
    known = status;
    draw();
    load();
  };
  follow({});
  repeat(POLL_INTERVAL, signal, load);
  return { element, onStatus, status: () => problem ?? (!cells && "loading") };
};
