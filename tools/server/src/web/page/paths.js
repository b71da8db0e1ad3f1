// Paths, patterns, and the page's address. An address has a pattern as `zk` takes it, and query parameters.

/** The root of all cells. */
export const TOP = "/zk";

export const parent = (path) => path.slice(0, path.lastIndexOf("/")) || "/";
export const nameOf = (path) => path.slice(path.lastIndexOf("/") + 1);
export const cellOf = (path) => path.split("/")[2];
/** The part of `path` after its cell: empty, or with a leading slash. */
export const belowCell = (path) => path.split("/").slice(3).map((name) => `/${name}`).join("");
export const isIn = (path, root) => path === root || path.startsWith(`${root}/`);

/** The pattern that matches only `path`. */
export const escape = (path) => path.replace(/[\\*?[{]/g, "\\$&");

/** The only path that `pattern` matches, or `null` if it has wildcards. */
export const literal = (pattern) =>
  (/[*?[{]/.test(pattern.replace(/\\./gsu, "")) ? null : pattern.replace(/\\(.)/gsu, "$1"));

/** The address of `pattern`. Parameters without a value are left out. */
export const address = (pattern, parameters = {}) => {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `#${pattern.toWellFormed().split("/").map(encodeURIComponent).join("/")}${query && `?${query}`}`;
};

export const addressOfNode = (path, parameters) => address(escape(path), parameters);

/** The user may have typed a % that starts no escape sequence. */
const decode = (text) => {
  try {
    return decodeURIComponent(text);
  } catch {
    return text;
  }
};

/** The pattern in the page's address, its path if it has no wildcards, and the parameters. */
export const currentRoute = () => {
  const [, encoded, query] = location.hash.match(/^#?([^?]*)\??(.*)$/s);
  const pattern = decode(encoded).replace(/\/+$/, "") || TOP;
  return { pattern, path: literal(pattern), parameters: Object.fromEntries(new URLSearchParams(query)) };
};

/** Changes parameters in the address, without a new entry in the history or a new view. */
export const setParameters = (changes) => {
  const { pattern, parameters } = currentRoute();
  history.replaceState(null, "", address(pattern, { ...parameters, ...changes }));
};
