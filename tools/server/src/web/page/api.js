// Requests to the gateway. All URLs are relative, so the web UI works below a proxy's sub-path.

import { TOP, isIn } from "./paths.js";

/** The user's digest credentials. They exist only in this variable, so a reload forgets them. */
let credentials = null;

export const currentUser = () => credentials?.user;

export const setCredentials = (user, password) => {
  const bytes = new TextEncoder().encode(`${user}:${password}`);
  credentials = user ? { user, header: btoa(String.fromCharCode(...bytes)) } : null;
};

/** `status` is the HTTP status, or 0 if there was no reply. */
const failure = (message, status) => Object.assign(new Error(message), { status });

/** Whether another try may succeed, although no node has changed. */
export const isTransient = (error) => ![400, 403, 404, 413].includes(error.status);

const send = async (route, { query = {}, json, ...options }) => {
  const headers = {
    ...(credentials && { "ZooKeeper-Digest": credentials.header }),
    ...(json && { "Content-Type": "application/json" }),
  };
  const url = new URL(`v1/${route}?${new URLSearchParams(query)}`, location.origin + location.pathname);
  const post = json && { method: "POST", body: JSON.stringify(json) };
  const response = await fetch(url, { headers, ...post, ...options }).catch(() => {
    throw failure("no reply from the gateway", 0);
  });
  if (response.ok) return response;
  const body = await response.json().catch(() => ({}));
  throw failure(body.error ?? `the gateway replied with status ${response.status}`, response.status);
};

export const request = async (route, options = {}) => {
  const body = await (await send(route, options)).json();
  options.signal?.throwIfAborted();
  return body;
};

/** Sends a request about the node `path`, such as `v1/acl/nyc/app`. */
export const requestNode = async (kind, path, options) => {
  const names = path.split("/").slice(2);
  if (!isIn(path, TOP)) throw failure(`${path}: expected a path such as /zk/nyc/app`, 400);
  // The browser or a proxy would resolve them, and so ask for another node.
  if (names.some((name) => ["", ".", ".."].includes(name))) throw failure(`${path}: a node cannot be named "", . or ..`, 400);
  const body = await request(`${kind}/${names.map(encodeURIComponent).join("/")}`, options);
  if ((body.path ?? path) !== path) throw failure(`${path}: the reply is about ${body.path}; check the proxy`, 400);
  return body;
};

/** Calls `handlers[name]` with each server-sent event, until the stream ends. `EventSource` cannot send headers. */
export const stream = async (route, query, signal, handlers) => {
  const response = await send(route, { query, signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (text + value).split("\n\n");
    text = events.pop();
    for (const event of events) {
      signal.throwIfAborted();
      const [, name, data] = event.match(/^event: (\w+)\ndata: (.*)$/s) ?? [];
      handlers[name]?.(JSON.parse(data));
    }
    handlers.paused?.();
  }
};

/** The data of a node from `v1/zk`. */
export const bytesOf = (node) => (node.data === undefined
  ? Uint8Array.from(atob(node.data_base64), (char) => char.charCodeAt(0))
  : new TextEncoder().encode(node.data));

export const sleep = (millis) => new Promise((resolve) => setTimeout(resolve, millis));
