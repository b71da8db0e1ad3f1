// A change in several cells: the choice of cells and waves, its plan, its progress, and its undo.

import { request } from "./api.js";
import { age, badge, button, counted, dialog, faint, fill, input, labelled, make, table, update, visible, warning } from "./dom.js";
import { fleet, isDown } from "./fleet.js";
import { TOP } from "./paths.js";

/** The key of this tab's rollouts in `sessionStorage`. Only ids are stored, which are useless to another login. */
const STORAGE_KEY = "zkcells-rollouts";
const MAX_REMEMBERED = 20;
const MAX_ERRORS = 10;
const WRITING = "Writing";
const STYLES = { changed: "up", done: "up", failed: "down", unknown: "down", paused: "degraded", "partly undone": "degraded" };

const remembered = () => {
  try {
    return JSON.parse(sessionStorage.getItem(STORAGE_KEY)) ?? [];
  } catch {
    return [];
  }
};

/** The ids of this tab's rollouts, the newest first. */
let ids = remembered();

export const hasRollouts = () => ids.length > 0;

const remember = (newIds) => {
  ids = newIds;
  try {
    sessionStorage.setItem(STORAGE_KEY, JSON.stringify(ids.slice(0, MAX_REMEMBERED)));
  } catch {
    // The browser forbids storage, so a reload forgets the list.
  }
};

/** `crypto.randomUUID` would need HTTPS. */
const randomId = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Whether the gateway has refused a request. After other errors, it may have written. */
const isRefusal = ({ status }) => status >= 400 && status < 500;

const failureList = (failures) => [
  ...failures.slice(0, MAX_ERRORS).map(warning),
  failures.length > MAX_ERRORS && faint(`${counted(failures.length - MAX_ERRORS, "more problem")} not shown.`),
];

const planTable = (groups) => table("The plan", ["Cells", "Change"], groups.map(({ cells, details }) => ({
  cells: [cells.join(" "), make("span", {}, details.map((line) => make("div", {}, make("code", {}, visible(line)))))],
})));

const outcomeTable = (cells) => {
  const groups = Map.groupBy(cells, ({ outcome, problems }) => [outcome, ...problems].join());
  const row = (group) => {
    const [{ outcome, problems }] = group;
    return { cells: [group.map(({ cell }) => cell).join(" "), badge(outcome, STYLES[outcome] ?? ""), visible(problems.join("; "))] };
  };
  return table("The result", ["Cells", "Outcome", "Problems"], [...groups.values()].map(row));
};

/** A dialog that shows one step at a time. It cannot be closed while a request runs. */
const steps = (title) => {
  const notice = make("div", { role: "status" });
  const content = make("div", {});
  const element = dialog(title, notice, content);
  Object.assign(element, { className: "wide", isBusy: () => content.inert });
  // The second half of a double click could reach the button that writes the next wave.
  content.addEventListener("click", (event) => {
    if (event.detail > 1 && event.target.matches(".buttons > *")) event.stopPropagation();
  }, { capture: true });
  const show = (parts, ...buttons) => {
    fill(content, parts.flat(), make("div", { className: "buttons" }, buttons));
    // A second press of Enter must not reach the next button that writes.
    content.querySelector("input, .scrolls")?.focus();
  };
  /** Passes the reply to `next`. On failure, shows and returns the error. */
  const send = async (activity, route, json, next) => {
    update(notice, faint(activity));
    content.inert = true;
    const { reply, error } = await request(route, { json }).then((body) => ({ reply: body }), (thrown) => ({ error: thrown }));
    content.inert = false;
    const isOutcomeUnknown = error && activity === WRITING && !isRefusal(error);
    update(notice, error && warning(error.message),
      isOutcomeUnknown && warning("The outcome is unknown. Close all dialogs, and open the rollout with the Rollouts button."));
    if (reply) next(reply);
    return error;
  };
  return { element, show, send, close: (text = "Close") => button(text, () => element.close()) };
};

const showUndo = (view, { rollout, plan, groups, failures }) => {
  const cells = groups.flatMap((group) => group.cells);
  const undo = () => view.send(WRITING, `rollout/${rollout.id}`, { action: "undo", plan }, (reply) => showProgress(view, reply));
  const text = cells.length > 0 ? `Undo in ${counted(cells.length, "cell")}` : "End the rollout";
  view.show([
    failures.length > 0 && make("p", {}, "These nodes stay as they are:"),
    failureList(failures),
    cells.length > 0 ? planTable(groups) : faint(failures.length > 0 ? "Nothing can be undone now." : "There is nothing to undo."),
    rollout.cells.some(({ outcome }) => outcome === "unknown") && faint("A write with an unknown outcome may still arrive. Check again later."),
  ], (cells.length > 0 || failures.length === 0 || rollout.state === "paused") && button(text, undo, "danger"),
  button("Back", () => showProgress(view, { rollout })), view.close());
};

const showProgress = (view, { rollout }) => {
  const { id, state, groups, waves, cells, failure } = rollout;
  const act = (activity, json, next) => () => view.send(activity, `rollout/${id}`, json, (reply) => next(view, reply));
  const written = cells.filter(({ outcome }) => outcome === "changed").length;
  const waiting = cells.find(({ outcome }) => outcome === "waiting");
  const nextWave = waiting && waves.find((wave) => wave.includes(waiting.cell));
  const summary = {
    paused: `Paused after ${written} of ${counted(cells.length, "cell")}. Check them before you continue.`,
    done: `Changed ${counted(written, "cell")}.`,
    failed: "The rollout has failed.",
    undone: "The rollout is undone.",
    "partly undone": "The rollout is only partly undone.",
  }[state];
  const canUndo = state === "partly undone" || (state !== "undone" && cells.some(({ outcome }) => ["changed", "unknown"].includes(outcome)));
  view.show([
    make("p", { className: "summary" }, summary),
    failure && warning(failure),
    outcomeTable(cells),
    [make("h3", {}, "The plan"), planTable(groups)],
    nextWave && make("p", {}, `The next wave is ${nextWave.join(" ")}.`),
    canUndo && faint("The Rollouts button at the top opens this dialog again. Once this tab is closed or the gateway restarts, you can no longer continue or undo the rollout."),
  ], nextWave && button(`Continue with ${counted(nextWave.length, "cell")}`, act(WRITING, { action: "continue", written }, showProgress), "primary"),
  canUndo && button("Undo", act("Reading the cells", { action: "undo" }, showUndo)), view.close());
};

/** Returns the `element` in which the user chooses cells, and a function that returns the `chosen` ones. `first` is listed first. */
const cellChooser = (first, onChange) => {
  const names = [...fleet.cells.keys()].sort((one, other) => (other === first) - (one === first));
  const labels = names.map((name) => make("label", { className: "option" },
    input({ type: "checkbox", value: name, checked: name === first, onchange: onChange }), name, isDown(name) && badge("down", "down")));
  const filter = input({ type: "search", placeholder: "Filter", ariaLabel: "Filter the cells to change" });
  // A chosen cell is never hidden, so that nobody changes it without seeing it.
  filter.oninput = () => labels.forEach((label) => {
    const { checked, value } = label.control;
    label.hidden = !checked && !value.toLowerCase().includes(filter.value.toLowerCase());
  });
  const setShown = (checked) => () => {
    labels.filter(({ hidden }) => !hidden).forEach(({ control }) => (control.checked = checked));
    filter.oninput();
    onChange();
  };
  const element = make("fieldset", {}, make("legend", {}, "Cells"),
    make("div", { className: "toolbar" }, filter, button("Select all", setShown(true)), button("Select none", setShown(false))),
    make("div", { className: "chooser" }, labels));
  return { element, chosen: () => labels.filter(({ control }) => control.checked).map(({ control }) => control.value) };
};

/** Opens the dialog for the edit `{path, from, to}`, with the cell `first` as its canary. Calls `onWritten` once a cell has it. */
export const rollOut = (edit, first, onWritten) => {
  const view = steps(`Change ${TOP}/*${edit.path}`);
  const sizes = input({ value: "1,16", required: true, pattern: " *[1-9]\\d{0,5}( *, *[1-9]\\d{0,5})* *", title: "Numbers such as 1,5,20" });
  const pause = input({ type: "checkbox", checked: true });
  const planning = button("", () => sizes.reportValidity() && plan(), "primary");
  const countChosen = () => {
    planning.textContent = `Plan for ${counted(chooser.chosen().length, "cell")}`;
    planning.disabled = chooser.chosen().length === 0;
  };
  const chooser = cellChooser(first, countChosen);

  const choose = () => view.show([
    chooser.element,
    labelled("Cells in each wave; the last number repeats", sizes),
    make("label", { className: "option" }, pause, "Pause after each wave"),
  ], planning, view.close("Cancel"));

  const plan = () => {
    const change = { ...edit, cells: chooser.chosen(), waves: sizes.value.split(",").map(Number), pause: pause.checked };
    view.send("Reading the cells", "rollout", change, (planned) => review(change, planned));
  };

  const review = (change, { plan: digest, groups, waves, unchanged, failures }) => {
    const total = waves.flat().length;
    const partial = failures.length > 0;
    const isPaused = change.pause && waves.length > 1;
    const text = isPaused ? `Start with ${waves[0].length} of ${counted(total, "cell")}` : `Apply to ${partial ? "only " : ""}${counted(total, "cell")}`;
    const apply = async () => {
      // The id is stored first, so that a lost reply or a reload does not lose the rollout.
      const id = randomId();
      remember([id, ...ids]);
      const error = await view.send(WRITING, "rollout", { ...change, id, plan: digest, partial }, ({ rollout }) => {
        // After a failure, the editor stays open with the user's text.
        if (rollout.state !== "failed") onWritten();
        showProgress(view, { rollout });
      });
      if (error && isRefusal(error)) remember(ids.filter((one) => one !== id));
    };
    view.show([
      partial && make("p", {}, "These cells are left out:"),
      failureList(failures),
      planTable(groups),
      waves.length > 1 && [make("h3", {}, "Waves"),
        table("Waves", ["Wave", "Cells"], waves.map((wave, index) => ({ cells: [index + 1, wave.join(" ")] })))],
      unchanged.length > 0 && faint(`Unchanged, or without this node: ${unchanged.join(" ")}`),
    ], total > 0 && button(text, apply, partial ? "danger" : "primary"), button("Back", choose), view.close("Cancel"));
  };

  countChosen();
  choose();
};

/** Lists the rollouts of this tab that belong to the current user. */
export const showRollouts = async () => {
  const list = steps("Rollouts");
  list.show([faint("Loading")], list.close());
  const replies = await Promise.all(ids.slice(0, MAX_REMEMBERED).map((id) => request(`rollout/${id}`, { json: { action: "show" } }).catch((error) => ({ error }))));
  const row = ({ rollout }) => {
    const open = () => {
      list.element.close();
      showProgress(steps(`Change ${TOP}/*${rollout.path}`), { rollout });
    };
    const state = badge(rollout.state, STYLES[rollout.state] ?? "");
    return { cells: [visible(rollout.path), rollout.waves.flat().length, [age(rollout.time), " ago"], state, button("Open", open)] };
  };
  const rows = replies.filter(({ rollout }) => rollout).map(row);
  const error = replies.find((reply) => reply.error)?.error;
  list.show([
    rows.length > 0 && table("Rollouts", ["Path", ">Cells", "Started", "State", "Action"], rows),
    error && warning(`${counted(replies.length - rows.length, "rollout")} not shown: ${error.message}`),
  ], list.close());
};
