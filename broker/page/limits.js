// Cluster limits: their descriptions and current usage, and a dialog for changing them.

import { html, useState } from "./vendor/preact.js";
import { ask, hasRole, useLive } from "./live.js";
import { Entry, Fault, exact } from "./parts.js";
import { Table } from "./tables.js";
import { Confirm } from "./decide.js";

const MEANINGS = {
  queues_max: "Queues",
  exchanges_max: "Exchanges",
  bindings_max: "Bindings",
  sessions_max: "Sessions of clients",
  consumers_per_session_max: "Consumers of a session",
  window_max: "Unacknowledged messages of a consumer",
  ready_per_queue_max: "Ready and scheduled messages of a queue",
  dedup_ids_per_queue_max: "Deduplication ids that a queue remembers",
  remembered_per_session_max: "Operations of a session that a shard remembers",
  results_per_shard_max: "Results in a shard, including parts of chords",
  parts_per_chord_max: "Tasks of a chord",
  name_bytes_max: "Length of a name or a routing key, in bytes",
  policies_max: "Policies",
  locks_per_shard_max: "Locks in a shard",
  lock_waiters_per_shard_max: "Callers that wait for locks of a shard",
  leases_per_session_max: "Leases of a session's locks",
  cache_keys_per_shard_max: "Cached keys in a shard",
  cache_sessions_per_shard_max: "Sessions with copies of a shard's cached keys",
  cache_rights_per_session_max: "Cached keys that a session may write",
};

export function Limits() {
  const [changing, setChanging] = useState(null);
  const { data, fault } = useLive("cluster/limits", 10000);
  const { data: seen } = useLive("cluster/nodes", 10000);
  if (!data) return html`<${Fault} fault=${fault} />`;
  const used = (name) => seen?.used?.[name]; // older nodes do not report usage
  const columns = [
    { name: "What is limited", cell: ([name]) => MEANINGS[name] ?? name },
    { name: "Used", cell: ([name]) => (used(name) === undefined ? "" : exact(used(name))), number: true },
    { name: "At most", cell: ([, value]) => exact(value), number: true },
    { name: "Limit", cell: ([name]) => html`<code class="faint">${name}</code>`, rank: 3 },
    { name: "", cell: (row) => hasRole("*", "admin") && html`<button onClick=${() => setChanging(row)}>Change…</button>`, number: true },
  ];
  return html`
    <p class="faint">The cluster refuses requests that would exceed a limit. For limits of a shard, the table shows the fullest shard.</p>
    <${Table} label="Limits" columns=${columns} rows=${Object.entries(data)} id=${([name]) => name} />
    ${changing && html`<${ChangeLimit} name=${changing[0]} value=${changing[1]} close=${() => setChanging(null)} />`}
  `;
}

function ChangeLimit({ name, value, close }) {
  const [next, setNext] = useState(String(value));
  const work = async () => {
    await ask("cluster/limits", { method: "POST", body: { [name]: Number(next) } });
    return { text: `${name} is ${exact(Number(next))}.` };
  };
  return html`<${Confirm} title="Change this limit?" button="Change" ready=${/^\d+$/.test(next)} work=${work} close=${close}>
    <p>${MEANINGS[name]}, for the whole cluster.</p>
    <${Entry} label=${name} type="number" min="1" value=${next} change=${setNext} />
  <//>`;
}
