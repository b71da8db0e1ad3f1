// Syntax colours for JSON. The tokens become text nodes, so data never becomes markup.

import { make, visibleText } from "./dom.js";

/** Longer text stays plain, because each token is an element. */
const MAX_COLOURED = 100_000;
const TOKEN = /("(?:[^"\\]|\\.)*"|-?\d[\d.eE+-]*|true|false|null)/;

const isJson = (text) => {
  try {
    return typeof JSON.parse(text) === "object";
  } catch {
    return false;
  }
};

const kindOf = (token, after) => {
  if (!token.startsWith('"')) return "json-literal";
  return after.trimStart().startsWith(":") ? "json-key" : "json-string";
};

/** Returns `text` as children for `make`, with colours if it is a JSON object or array. */
export const coloured = (text) => {
  if (text.length > MAX_COLOURED || !isJson(text)) return visibleText(text);
  // Tokens have the odd positions.
  const parts = text.split(TOKEN);
  const fragment = document.createDocumentFragment();
  parts.forEach((part, index) => fragment.append(index % 2 === 0 ? visibleText(part)
    : make("span", { className: kindOf(part, parts[index + 1]) }, visibleText(part))));
  return fragment;
};
