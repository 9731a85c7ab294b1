// Requests to the node, polling, the state of the connection, and the address of the page.
//
// A visible page polls every 2 s. A hidden tab does not poll.

import { useEffect, useReducer, useState } from "./vendor/preact.js";

const EVERY_MS = 2000;
const SHARE = 10; // the pause after a request is at least this many times as long as the request
const ANSWER_MS = 20000;
export const LONG_MS = 600000; // for an answer that needs the whole history

/** The error of a request: the node refused it, failed, or did not answer (status 0). */
export class Refusal extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
  /** Whether the node does not know the path, because its version is older. */
  get isOfOldNode() {
    return this.status === 405 || (this.status === 404 && this.message.startsWith("Not Found: "));
  }
  /** Whether some node has a version without a history of tasks. */
  get isOfOldCluster() {
    return this.message.includes("keeps no history of tasks yet");
  }
}

/**
 * The connection to the node. since: when it was lost; 0: it works. login: whether a login is needed.
 * me: the user, with roles; null: not known yet. vhosts: those with queues or workers; the first is
 * shown unless the address names another.
 */
export const link = { since: 0, login: false, me: null, vhosts: [] };

let aheadMs = 0; // how far the node's clock is ahead of the browser's

/** The cluster's time, to show beside due times; "" if the browser's clock is about the same. */
export function clusterClock() {
  if (Math.abs(aheadMs) < 60000) return "";
  const text = new Date(Date.now() + aheadMs).toLocaleTimeString(undefined, { timeStyle: "medium", hourCycle: "h23" });
  return ` (the cluster has ${text})`;
}

const watchers = new Set();

export function changeLink(changes) {
  if (Object.entries(changes).every(([name, value]) => link[name] === value)) return;
  Object.assign(link, changes);
  watchers.forEach((watcher) => watcher());
}

export function useLink() {
  const [, again] = useReducer((count) => count + 1, 0);
  useEffect(() => {
    watchers.add(again);
    return () => watchers.delete(again);
  }, []);
  return link;
}

export const ROLES = ["monitor", "app", "operator", "admin"];

/** Whether the user has a role in a virtual host; "*" means all. The node checks each request too. */
export function hasRole(vhost, role) {
  if (!link.me?.security) return true;
  const { roles } = link.me;
  return [roles["*"], roles[vhost]].some((has) => ROLES.indexOf(has) >= ROLES.indexOf(role));
}

/** Add virtual hosts to the known ones. Those keep their order, so that the page stays with its first. */
export function learnVhosts(names = []) {
  const vhosts = [...new Set([...link.vhosts, ...names])];
  if (vhosts.length > link.vhosts.length) changeLink({ vhosts });
}

/** The virtual host in the address; or one in use, if possible `preferred`; or one that the user may see. */
export function vhostIn(query, preferred) {
  const seen = Object.keys(link.me?.roles ?? {});
  const used = link.vhosts.includes(preferred) ? preferred : link.vhosts[0];
  return query.get("vhost") || used || seen.find((vhost) => vhost === "*" || vhost === "/")?.replace("*", "/") || seen[0] || "/";
}

/** Log in, or without `login` ask the node who the user is. */
export async function loadUser(login) {
  const me = await (login ? ask("login", { method: "POST", body: login }) : ask("me"));
  changeLink({ me, login: false });
}

// Numbers above 2^53 become strings, because JavaScript would change their last digits.
const LARGE = /[:,[]\d{16}/;
const TEXT_OR_LARGE = /"(?:[^"\\]|\\.)*"|(?<![\d.-])-?\d{16,}(?![\d.eE])/g;

export function decode(text) {
  const exact = (part) => (part[0] === '"' ? part : `"${part}"`);
  return JSON.parse(LARGE.test(text) ? text.replace(TEXT_OR_LARGE, exact) : text);
}

function encode(body) {
  const numbers = (_, name, list) => `"${name}":${list.replaceAll('"', "")}`;
  return JSON.stringify(body).replace(/"(ids|after)":(\[[^\]]*\])/g, numbers);
}

// Browsers resolve "." and ".." in a path, even if percent-encoded. The node removes the "=".
const segment = (part) => (part === "." || part === ".." ? `=${part}` : encodeURIComponent(part));

/** A path with encoded parts, and a query with the fields that have a value. */
export function pathOf(parts, fields = {}, encodePart = segment) {
  const given = Object.entries(fields).filter(([, value]) => value !== "" && value != null);
  const query = new URLSearchParams(given).toString();
  return parts.map(encodePart).join("/") + (query && `?${query}`);
}

async function fetched(path, { method = "GET", body, signal, within = ANSWER_MS } = {}) {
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
    if (!link.since) changeLink({ since: Date.now() });
    throw new Refusal(0, "The node does not answer.");
  }
  const date = Date.parse(answer.headers.get("Date")); // in whole seconds
  if (date) aheadMs = date - Date.now();
  changeLink({ since: 0 });
  if (answer.ok) return text;
  if (answer.status === 401) changeLink({ login: true });
  let told = `${answer.status} ${answer.statusText}`;
  try {
    told = JSON.parse(text).error ?? told;
  } catch {
    // The answer is not from the node, but for example from a proxy.
  }
  throw new Refusal(answer.status, String(told));
}

/** Send one request, and return the answer as data. Throws a `Refusal`. */
export async function ask(path, how) {
  return decode(await fetched(path, how));
}

const polled = new Set();
const outdated = new WeakSet();

/** Whether the last request for these data of `useLive` has succeeded. */
export const isCurrent = (data) => !outdated.has(data);

/** Name of the event after a change by the user. */
export const CHANGED = "changed";

/** Poll everything now, because the user has changed something. */
export function pollNow() {
  window.dispatchEvent(new Event(CHANGED));
  polled.forEach((turn) => turn());
}

/**
 * Poll a path: {data, fault}. After a fault, `data` keeps the last answer.
 * path: null does not poll. every, within: ms between two requests, and for an answer.
 * view: while it stays the same, the data of another path stay until the new ones are there.
 */
export function useLive(path, every = EVERY_MS, { view = path, within } = {}) {
  const [seen, setSeen] = useState({ view: null, data: null, fault: null });
  useEffect(() => {
    if (path === null) return undefined;
    const end = new AbortController();
    let timer = 0;
    let last = null;
    let under_way = false;
    const turn = async () => {
      clearTimeout(timer);
      if (under_way || document.hidden) return;
      under_way = true;
      const began = performance.now();
      try {
        const text = await fetched(path, { signal: end.signal, within });
        if (text !== last) setSeen({ view, data: decode(text), fault: null });
        last = text;
      } catch (fault) {
        if (end.signal.aborted) return;
        last = null;
        setSeen((before) => ({ view, data: before.view === view ? before.data : null, fault }));
      } finally {
        under_way = false;
      }
      if (!end.signal.aborted)
        timer = setTimeout(turn, Math.max(every, SHARE * (performance.now() - began)));
    };
    polled.add(turn);
    document.addEventListener("visibilitychange", turn);
    turn();
    return () => {
      end.abort();
      clearTimeout(timer);
      polled.delete(turn);
      document.removeEventListener("visibilitychange", turn);
    };
  }, [path, every, view]);
  if (seen.fault && seen.data) outdated.add(seen.data);
  return path !== null && seen.view === view ? seen : { data: null, fault: null };
}

// --- the address after the #: the page, then its filters -------------------------------------

/** {parts: ["queues", "/", "celery"], query} */
export function here() {
  const [path, query] = location.hash.replace(/^#\/?/, "").split("?");
  let parts;
  try {
    parts = path.split("/").filter(Boolean).map(decodeURIComponent);
  } catch {
    parts = []; // the address is incomplete
  }
  return { parts, query: new URLSearchParams(query) };
}

export function linkTo(parts, fields) {
  return `#/${pathOf(parts, fields, encodeURIComponent)}`;
}

/**
 * Change fields of the address. This adds no entries to the browser's history, so its back button
 * leaves the page instead of undoing each letter.
 */
export function setFields(changes) {
  const { parts, query } = here();
  history.replaceState(null, "", linkTo(parts, { ...Object.fromEntries(query), ...changes }));
  window.dispatchEvent(new Event("hashchange"));
}

export function useHere() {
  const [place, setPlace] = useState(here);
  useEffect(() => {
    const moved = () => setPlace(here());
    window.addEventListener("hashchange", moved);
    return () => window.removeEventListener("hashchange", moved);
  }, []);
  return place;
}
