// Builds elements, and formats values. Text never becomes markup.

export const byId = (id) => document.getElementById(id);

const present = (children) => children.flat().filter((child) => child || child === 0);

/** Makes an element. Children may be nested in arrays; `null`, `undefined` and `false` are left out. */
export const make = (tag, properties, ...children) => {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...present(children));
  return element;
};

export const fill = (element, ...children) => element.replaceChildren(...present(children));

/** The markup that `update` last gave to an element. */
const drawn = new WeakMap();

/** Like `fill`, but keeps the selection and the scroll position if nothing has changed, and the focus otherwise. */
export const update = (element, ...children) => {
  const fresh = make("div", {}, ...children);
  if (drawn.get(element) === fresh.innerHTML) return;
  drawn.set(element, fresh.innerHTML);
  const focusable = () => [...element.querySelectorAll("a, button, [tabindex]")];
  const focused = focusable().indexOf(document.activeElement);
  const scrolled = [...element.querySelectorAll(".scrolls")].map((one) => [one.scrollLeft, one.scrollTop]);
  element.replaceChildren(...fresh.childNodes);
  focusable()[focused]?.focus({ preventScroll: true });
  element.querySelectorAll(".scrolls").forEach((one, index) => one.scrollTo(...scrolled[index] ?? [0, 0]));
};

/** Shows the characters that would be invisible, or would reorder text. Line feeds and tabs stay. */
export const visibleText = (text) => text.replace(/(?![\n\t ])[\p{Cc}\p{Cf}\p{Z}]/gu,
  (char) => (char === "\r" ? "\\r" : `\\u{${char.codePointAt(0).toString(16)}}`));

/** Like `visibleText` for one line, of at most `limit` characters. */
export const visible = (text, limit = 1000) => {
  const line = visibleText(text.slice(0, limit)).replaceAll("\n", "\\n").replace(/^ | $/g, "␣");
  return text.length > limit ? `${line}…` : line;
};

export const link = (href, text, className = "") => make("a", { href, className }, make("bdi", {}, visible(text)));
export const button = (text, onclick, className = "") => make("button", { type: "button", onclick, className }, text);
export const faint = (text) => make("p", { className: "faint" }, text);
export const warning = (text) => make("p", { className: "warning" }, visible(text, 2000));
export const badge = (text, className) => make("span", { className: `badge ${className}` }, text);

/** A region that scrolls, also with the keyboard. */
export const scrolling = (tag, label, ...children) =>
  make(tag, { className: "scrolls", tabIndex: 0, role: "group", ariaLabel: label }, ...children);

/** A table. A column whose name starts with `>` is aligned to the right. */
export const table = (label, columns, rows) => {
  const align = (index) => (columns[index].startsWith(">") ? "number" : "");
  const heading = (name, index) => make("th", { scope: "col", className: align(index) }, name.replace(">", ""));
  const row = ({ cells, className = "" }) => make("tr", { className },
    cells.map((cell, index) => make("td", { className: align(index) }, cell ?? "–")));
  return scrolling("div", label,
    make("table", {}, make("thead", {}, make("tr", {}, columns.map(heading))), make("tbody", {}, rows.map(row))));
};

/** Opens a modal dialog, which is removed when it closes. Escape does not close it while its `isBusy()` is true. */
export const dialog = (title, ...children) => {
  const element = make("dialog", { ariaLabel: title }, make("h2", {}, visible(title)), ...children);
  const closed = new AbortController();
  const guard = (event) => element.isBusy?.() && event.preventDefault();
  // A browser ignores the refusal of a second `cancel`, but not of a key.
  addEventListener("keydown", (event) => event.key === "Escape" && guard(event), { signal: closed.signal });
  addEventListener("beforeunload", guard, { signal: closed.signal });
  element.addEventListener("cancel", guard);
  // The second click of a double click was aimed at what the first one has replaced.
  element.addEventListener("click", (event) => {
    if (event.detail < 2 || !event.target.closest("button")) return;
    event.preventDefault();
    event.stopPropagation();
  }, { capture: true });
  element.addEventListener("close", () => {
    closed.abort();
    element.remove();
  });
  document.body.append(element);
  element.showModal();
  return element;
};

/** Opens a dialog with a form. It closes when `act` succeeds, and shows the error otherwise. */
export const ask = (title, fields, submit, act) => {
  const refusal = make("p", { className: "error", role: "alert" });
  const cancel = button("Cancel", () => opened.close(), "last");
  const setBusy = (isBusy) => {
    submit.disabled = cancel.disabled = isBusy;
    opened.querySelectorAll("input, textarea").forEach((field) => (field.readOnly = isBusy));
  };
  const onsubmit = async (event) => {
    event.preventDefault();
    // A write that was sent cannot be cancelled or changed.
    setBusy(true);
    try {
      await act();
      opened.close();
    } catch (error) {
      refusal.textContent = visible(error.message);
    }
    setBusy(false);
    submit.focus();
  };
  // An error comes last, so that it moves no button.
  const opened = dialog(title, make("form", { onsubmit }, fields, make("div", { className: "buttons" }, submit, cancel), refusal));
  opened.isBusy = () => cancel.disabled || opened.querySelector("textarea")?.value;
  return opened;
};

export const input = (properties) => make("input", { autocomplete: "off", spellcheck: false, ...properties });
export const labelled = (text, field) => make("label", {}, text, field);

const numbers = new Intl.NumberFormat("en", { maximumFractionDigits: 1 });
export const count = (number) => (typeof number === "number" ? numbers.format(number) : "–");
export const counted = (number, noun, plural = `${noun}s`) => `${count(number)} ${number === 1 ? noun : plural}`;

export const size = (bytes) => {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 3);
  return `${count(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB"][power]}`;
};

export const time = (millis) => new Date(millis).toLocaleString("sv");

export const duration = (millis) => {
  const seconds = Math.max(0, Math.floor(millis / 1000));
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([one]) => seconds >= 2 * one) ?? [1, "s"];
  return `${Math.floor(seconds / length)} ${unit}`;
};

/** The time since `millis`, by this machine's clock. It keeps counting. */
export const age = (millis) => {
  if (!millis) return "–";
  const element = make("time", { title: time(millis) }, duration(Date.now() - millis));
  element.dataset.since = millis;
  return element;
};

setInterval(() => {
  for (const element of document.querySelectorAll("[data-since]")) {
    const text = duration(Date.now() - element.dataset.since);
    if (element.textContent !== text) element.textContent = text;
  }
}, 1000);
