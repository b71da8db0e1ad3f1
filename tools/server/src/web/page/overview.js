// The overview: one table of all cells, the unhealthy ones first, and the members, findings and charts of one cell.

import { request } from "./api.js";
import { age, badge, count, duration, faint, input, link, make, table, update, visible, warning } from "./dom.js";
import { POLL_INTERVAL, fleet, follow, repeat } from "./fleet.js";
import { TOP, address } from "./paths.js";

/** The shortest time that a chart spans, in milliseconds. */
const MIN_SPAN = 30_000;
/** The series of a sample, after its time. */
const SERIES = ["requests/s", "ms per poll", "connections", "nodes"];
/** From the worst to the best. */
const VERDICTS = ["down", "failing", "degraded", "unknown", "checking", "healthy"];
const SEVERITIES = ["failure", "warning", "notice"];
/** The classes that colour a verdict, a severity, or the state of a member. */
const COLOURS = { healthy: "up", ok: "up", degraded: "degraded", warning: "degraded", lagging: "degraded", slow: "degraded", unknown: "", unchecked: "", checking: "", notice: "" };
const colour = (name) => COLOURS[name] ?? "down";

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

const text = (value) => value && visible(String(value), 100);
const sum = (numbers) => (numbers.some((one) => typeof one === "number") ? numbers.reduce((total, one) => total + (one ?? 0), 0) : null);

/** A member by the doctor's report, unless the poll, which is more recent, has failed. */
const memberRow = (servers) => (member) => {
  const error = servers.find(({ host, address }) => [host, address].includes(member.address))?.error;
  const polled = error === "no reply" ? "slow" : "down";
  const state = error && member.state === "ok" ? polled : member.state;
  return {
    cells: [
      member.id, make("span", { className: `state ${colour(state)}` }, text(member.address) ?? "unknown"), member.role, state,
      text(member.version), count(member.lag?.transactions), count(member.nodes), count(member.connections), count(member.watches),
      typeof member.latency_ms === "number" ? `${count(member.latency_ms)} ms` : null,
    ],
  };
};

const finding = ({ severity, check, evidence, advice }) => make("p", {},
  badge(severity, colour(severity)), " ", make("b", {}, check), ` ${visible(evidence, 2000)}`, make("br", {}), make("small", {}, `What to do: ${visible(advice, 2000)}`));

const diagnosis = (report, servers) => [
  table("Members", ["Id", "Server", "Role", "State", "Version", ">Lag", ">Nodes", ">Clients", ">Watches", ">Latency"], report.members.map(memberRow(servers))),
  ...report.findings.map(finding),
  report.unchecked.length > 0 && faint(`Unchecked: ${report.unchecked.map(({ check }) => check).join(", ")}. Run zk doctor for the reasons; it also checks the nodes.`),
];

const ensemble = ({ servers, history, report, changed_at: changedAt }) => [
  make("div", { className: "charts" }, SERIES.map((name, series) => chart(history, name, series, !servers.some(({ role }) => role)))),
  report ? diagnosis(report, servers) : faint("The members are being checked."),
  changedAt && make("small", {}, "A server last changed its role ", age(changedAt), " ago."),
];

/** The doctor's verdict, unless the gateway's own state of the cell is worse. */
const verdictOf = ({ state, ensemble: { report } }) => {
  const verdict = report?.verdict ?? "checking";
  // While the gateway reaches the cell, it is not down.
  const all = [verdict === "down" && state !== "unknown" ? "degraded" : verdict, state];
  return VERDICTS.find((one) => all.includes(one));
};

const findingsOf = (cell) => cell.ensemble.report?.findings ?? [];
const worstOf = (cell) => Math.min(SEVERITIES.length, ...findingsOf(cell).map(({ severity }) => SEVERITIES.indexOf(severity)));

const card = (cell) => make("section", { className: `card ${colour(verdictOf(cell))}`, ariaLabel: cell.name },
  make("h2", {}, cell.name, badge(verdictOf(cell), colour(verdictOf(cell))), cell.local && badge("local", ""),
    link(address(`${TOP}/${cell.name}`), "Browse nodes"), link(address(TOP), "Close")),
  cell.error && warning(cell.error),
  cell.address !== "" && ensemble(cell.ensemble).flat());

const cellRow = (cell) => {
  const { report } = cell.ensemble;
  const members = report?.members ?? [];
  const lags = members.map(({ lag }) => lag?.transactions).filter((one) => typeof one === "number");
  const nodes = members.map((one) => one.nodes).filter((one) => typeof one === "number");
  const checks = [...new Set(findingsOf(cell).map(({ check }) => check))];
  const unknown = report?.verdict === "unknown" && report.summary;
  const caveat = report?.verdict === "healthy" && report.summary.match(/unchecked: .*/)?.[0];
  const notes = [cell.error ?? unknown, ...checks, caveat].filter(Boolean).join("; ");
  return {
    cells: [
      link(address(TOP, { cell: cell.name }), cell.name),
      make("span", { className: `state ${colour(verdictOf(cell))}` }, verdictOf(cell)),
      members.length > 0 ? `${members.filter(({ state }) => state === "ok").length} of ${members.length}` : null,
      text([...new Set(members.map(({ version }) => version).filter(Boolean))].sort().join(", ")) || null,
      count(lags.length > 0 ? Math.max(...lags) : null), count(nodes.length > 0 ? Math.max(...nodes) : null),
      count(sum(members.map(({ connections }) => connections))), count(sum(members.map(({ watches }) => watches))),
      make("span", { title: visible(notes) }, visible(notes, 200)),
    ],
  };
};

const totals = (cells) => VERDICTS.map((verdict) => [cells.filter((cell) => verdictOf(cell) === verdict).length, verdict])
  .filter(([number]) => number > 0).map((pair) => pair.join(" ")).join(", ");

export const overview = ({ parameters }, signal) => {
  const [details, summary, list] = [make("div", { className: "details" }), make("h2", {}), make("div", { className: "fleet" })];
  const filter = input({ id: "filter", type: "search", placeholder: "Filter", ariaLabel: "Filter the cells", oninput: () => cells && draw() });
  const element = make("div", {}, details, make("div", { className: "toolbar compact" }, summary, filter), list,
    faint("Nodes, clients and watches count the whole ensemble. Lag is in transactions."
      + " Members are checked every 30 s and after each change of a role."
      + (parameters.cell ? " Latency is a server's own average since its start." : "")));
  let [cells, problem, asked, shown, known] = [null, null, 0, 0, ""];
  const draw = () => {
    // The event stream is ahead of the polls.
    const current = cells.map((cell) => ({ ...cell, ...fleet.cells.get(cell.name) }));
    const rank = (cell) => VERDICTS.indexOf(verdictOf(cell)) * 10 + worstOf(cell);
    const matching = current.filter(({ name }) => name.includes(filter.value.trim().toLowerCase()));
    update(details, current.filter(({ name }) => name === parameters.cell).map(card));
    update(summary, totals(current));
    update(list, table("Cells", ["Cell", "Verdict", ">Members ok", "Version", ">Lag", ">Nodes", ">Clients", ">Watches", "Findings"],
      matching.sort((one, other) => rank(one) - rank(other)).map(cellRow)));
  };
  const load = async () => {
    const number = ++asked;
    try {
      const query = { details: parameters.cell ?? "" };
      const reply = await request("cells", { query, signal: AbortSignal.any([signal, AbortSignal.timeout(2 * POLL_INTERVAL)]) });
      if (number < shown) return;
      [cells, problem, shown] = [reply.cells, null, number];
      draw();
    } catch {
      problem = "no reply from the gateway";
    }
  };
  let isLoadDue = false;
  const onStatus = () => {
    const status = JSON.stringify([...fleet.cells.values()]);
    if (status === known || !cells) return;
    known = status;
    // Hundreds of cells can change at once.
    if (isLoadDue) return;
    isLoadDue = true;
    setTimeout(() => {
      isLoadDue = false;
      draw();
      load();
    }, 100);
  };
  follow({});
  repeat(POLL_INTERVAL, signal, load);
  return { element, onStatus, status: () => problem ?? (!cells && "loading") };
};
