// Groups sessions by process and derives display names for workers and other clients.

import { useLive } from "./live.js";

const placeOf = ({ hostname, pid }) => `${hostname}:${pid}`;

/** Containers can share a host name, and then usually their process IDs too. */
const keyOf = (client) => `${placeOf(client)}:${client.pid_namespace}`;

/** Return a worker's reported name, such as "w1@web1", or else the client's program and name. */
export const nameOf = ({ info, client }) =>
  info.worker ?? ([client.program, client.name].filter(Boolean).join(", ") || placeOf(client));

/** The client name of the result backend, the only client in a worker's child processes. */
const OF_CHILDREN = "results";

const isWorker = ({ info, client }) =>
  Boolean(info.worker) || (client.program === "celery worker" && client.name !== OF_CHILDREN);

/**
 * Group sessions into one row per process: {id, name, place, isWorker, info, connected,
 * unresponsive, vhosts, users, nodes, sessions}. The child processes that a worker reports are merged
 * into its row.
 */
export function processesOf(sessions) {
  const parents = new Map(); // maps a child's key to its worker's
  for (const { info, client } of sessions)
    for (const pid of info.children ?? []) parents.set(keyOf({ ...client, pid }), keyOf(client));
  const found = new Map();
  for (const session of sessions) {
    const own = keyOf(session.client);
    const id = JSON.stringify([parents.get(own) ?? own, session.client.program]);
    found.set(id, [...(found.get(id) ?? []), session]);
  }
  return [...found].map(([id, own]) => {
    const first = own.find((each) => each.info.worker) ?? own.find(isWorker) ?? own[0];
    const each = (value) => [...new Set(own.map(value))];
    return {
      id,
      name: nameOf(first),
      place: placeOf(first.client),
      isWorker: isWorker(first),
      info: first.info,
      connected: own.some((session) => session.connected),
      unresponsive: first.unresponsive,
      vhosts: each((session) => session.vhost),
      users: each((session) => session.user),
      nodes: each((session) => session.node),
      sessions: own,
    };
  }).sort((a, b) => (a.name < b.name ? -1 : a.name > b.name ? 1 : a.id < b.id ? -1 : 1));
}

/** Return a function that names the consumer of an in-flight message. Polls only if `is_asked`. */
export function useHolders(is_asked) {
  const { data } = useLive(is_asked ? "sessions" : null, 5000);
  const sessions = new Map((data ?? []).map((session) => [String(session.id), session]));
  return ({ session, host, pid }) => {
    const known = sessions.get(String(session));
    if (known) return known.info.worker ?? `${nameOf(known)}, ${placeOf(known.client)}`;
    return host ? `${host}, process ${pid}` : `session ${session}`;
  };
}
