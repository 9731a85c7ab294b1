// API requests, polling, connection state and URL routing.
//
// By default, a visible page polls every 2 s. A hidden tab does not poll.

import { useEffect, useReducer, useState } from "./vendor/preact.js";
import { learnTaskNames } from "./short_names.js";

const EVERY_MS = 2000;
const SHARE = 10; // the pause after a request is at least this multiple of its duration
const ANSWER_MS = 20000;
export const LONG_MS = 600000; // timeout for requests that scan the whole history

/** A request that was rejected, failed, or got no response (status 0). */
export class RequestError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
  /** Whether the node runs an older version that lacks this route. */
  get isUnsupportedByNode() {
    return this.status === 405 || (this.status === 404 && this.message.startsWith("Not Found: "));
  }
}

/**
 * The connection state. since: when the connection was lost, or 0. login: whether a login is required.
 * me: the user and roles, or null until loaded. vhosts: virtual hosts with queues or workers; the first
 * is the default unless the URL specifies another.
 */
export const link = { since: 0, login: false, me: null, vhosts: [] };

let aheadMs = 0; // how far the node's clock is ahead of the browser's

/** Return a note with the cluster's time for due times, or "" if the browser's clock is close to it. */
export function clusterClock() {
  if (Math.abs(aheadMs) < 60000) return "";
  const text = new Date(Date.now() + aheadMs).toLocaleTimeString(undefined, { timeStyle: "medium", hourCycle: "h23" });
  return ` (cluster time: ${text})`;
}

const watchers = new Set();

export function updateConnection(changes) {
  if (Object.entries(changes).every(([name, value]) => link[name] === value)) return;
  Object.assign(link, changes);
  watchers.forEach((watcher) => watcher());
}

export function useConnection() {
  const [, again] = useReducer((count) => count + 1, 0);
  useEffect(() => {
    watchers.add(again);
    return () => watchers.delete(again);
  }, []);
  return link;
}

export const ROLES = ["monitor", "app", "operator", "admin"];

/** Return whether the user has a role in a virtual host ("*" for all). The node enforces this too. */
export function hasRole(vhost, role) {
  if (!link.me?.security) return true;
  const { roles } = link.me;
  return [roles["*"], roles[vhost]].some((has) => ROLES.indexOf(has) >= ROLES.indexOf(role));
}

/** Append newly seen virtual hosts, preserving the order so that the default does not change. */
export function learnVhosts(names = []) {
  const vhosts = [...new Set([...link.vhosts, ...names])];
  if (vhosts.length > link.vhosts.length) updateConnection({ vhosts });
}

/** Return the virtual host from the URL, else `preferred` or another in use, else one the user can see. */
export function vhostIn(query, preferred) {
  const seen = Object.keys(link.me?.roles ?? {});
  const used = link.vhosts.includes(preferred) ? preferred : link.vhosts[0];
  return query.get("vhost") || used || seen.find((vhost) => vhost === "*" || vhost === "/")?.replace("*", "/") || seen[0] || "/";
}

/** Log in with the given credentials, or fetch the current user if `login` is omitted. */
export async function loadUser(login) {
  const me = await (login ? request("login", { method: "POST", body: login }) : request("me"));
  updateConnection({ me, login: false });
}

// Parse integers above 2^53 as strings, because JavaScript would round them.
const LARGE = /[:,[]\d{16}/;
const TEXT_OR_LARGE = /"(?:[^"\\]|\\.)*"|(?<![\d.-])-?\d{16,}(?![\d.eE])/g;

export function decode(text) {
  learnTaskNames(text);
  const exact = (part) => (part[0] === '"' ? part : `"${part}"`);
  return JSON.parse(LARGE.test(text) ? text.replace(TEXT_OR_LARGE, exact) : text);
}

function encode(body) {
  const numbers = (_, name, list) => `"${name}":${list.replaceAll('"', "")}`;
  return JSON.stringify(body).replace(/"(ids|after)":(\[[^\]]*\])/g, numbers);
}

// Browsers resolve "." and ".." in a path even if percent-encoded, so prefix "=", which the node strips.
const segment = (part) => (part === "." || part === ".." ? `=${part}` : encodeURIComponent(part));

/** Build a path from encoded segments, with a query string of the non-empty fields. */
export function pathOf(parts, fields = {}, encodePart = segment) {
  const given = Object.entries(fields).filter(([, value]) => value !== "" && value != null);
  const query = new URLSearchParams(given).toString();
  return parts.map(encodePart).join("/") + (query && `?${query}`);
}

async function fetchText(path, { method = "GET", body, signal, within = ANSWER_MS } = {}) {
  const limit = AbortSignal.timeout(within);
  const headers = { Accept: "application/json" };
  if (body !== undefined) headers["Content-Type"] = "application/json";
  let answer, text;
  try {
    answer = await fetch(path, {
      method,
      headers,
      body: body === undefined ? undefined : encode(body),
      signal: signal && AbortSignal.any ? AbortSignal.any([signal, limit]) : limit,
    });
    text = await answer.text();
  } catch (fault) {
    if (signal?.aborted) throw fault;
    if (!link.since) updateConnection({ since: Date.now() });
    throw new RequestError(0, "The node is not responding.");
  }
  const date = Date.parse(answer.headers.get("Date")); // in whole seconds
  if (date) aheadMs = date - Date.now();
  updateConnection({ since: 0 });
  if (answer.ok) return text;
  if (answer.status === 401) updateConnection({ login: true });
  let reply = `${answer.status} ${answer.statusText}`;
  try {
    reply = JSON.parse(text).error ?? reply;
  } catch {
    // The body is not JSON, probably because it came from a proxy.
  }
  throw new RequestError(answer.status, String(reply));
}

/** Send a request and return the decoded response. Throws a `RequestError` on failure. */
export async function request(path, how) {
  return decode(await fetchText(path, how));
}

const polled = new Set();
const outdated = new WeakSet();

/** Return whether data from `useLive` is current, meaning that its latest poll succeeded. */
export const isCurrent = (data) => !outdated.has(data);

/** The event that is dispatched after the user changes something. */
export const CHANGED = "changed";

/** Refresh all polled data immediately, after the user has changed something. */
export function pollNow() {
  window.dispatchEvent(new Event(CHANGED));
  polled.forEach((poll) => poll());
}

/**
 * Poll a path and return {data, fault}. After an error, `data` keeps the last response.
 * path: null disables polling. within: the timeout in ms.
 * every: the polling interval in ms, or a constant function that derives it from the last data or null.
 * share: the interval is at least this multiple of the response time.
 * view: while this is unchanged, the previous path's data is kept until the new data arrives.
 */
export function useLive(path, every = EVERY_MS, { view = path, within, share = SHARE } = {}) {
  const [seen, setSeen] = useState({ view: null, data: null, fault: null });
  useEffect(() => {
    if (path === null) return undefined;
    const end = new AbortController();
    let timer = 0;
    let last = null;
    let data = null;
    let under_way = false;
    const poll = async () => {
      clearTimeout(timer);
      if (under_way || document.hidden) return;
      under_way = true;
      const began = performance.now();
      try {
        const text = await fetchText(path, { signal: end.signal, within });
        if (text !== last) setSeen({ view, data: (data = decode(text)), fault: null });
        last = text;
      } catch (fault) {
        if (end.signal.aborted) return;
        last = null;
        setSeen((before) => ({ view, data: before.view === view ? before.data : null, fault }));
      } finally {
        under_way = false;
      }
      if (!end.signal.aborted)
        timer = setTimeout(poll, Math.max(typeof every === "function" ? every(data) : every, share * (performance.now() - began)));
    };
    polled.add(poll);
    document.addEventListener("visibilitychange", poll);
    poll();
    return () => {
      end.abort();
      clearTimeout(timer);
      polled.delete(poll);
      document.removeEventListener("visibilitychange", poll);
    };
  }, [path, every, view]);
  if (seen.fault && seen.data) outdated.add(seen.data);
  return path !== null && seen.view === view ? seen : { data: null, fault: null };
}

// --- Routing: the URL fragment holds the page and its filters --------------------------------

/** Parse the URL fragment, for example into {parts: ["queues", "/", "celery"], query}. */
export function here() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  let parts;
  try {
    parts = path.split("/").filter(Boolean).map(decodeURIComponent);
  } catch {
    parts = []; // malformed percent-encoding
  }
  return { parts, query: new URLSearchParams(query) };
}

export function linkTo(parts, fields) {
  return `#/${pathOf(parts, fields, encodeURIComponent)}`;
}

/**
 * Update the query in the URL fragment without adding a history entry, so that the Back button
 * leaves the page instead of undoing each keystroke.
 */
export function setFields(changes) {
  const { parts, query } = here();
  history.replaceState(null, "", linkTo(parts, { ...Object.fromEntries(query), ...changes }));
  window.dispatchEvent(new Event("hashchange"));
}

export function useRoute() {
  const [place, setPlace] = useState(here);
  useEffect(() => {
    const moved = () => setPlace(here());
    window.addEventListener("hashchange", moved);
    return () => window.removeEventListener("hashchange", moved);
  }, []);
  return place;
}
