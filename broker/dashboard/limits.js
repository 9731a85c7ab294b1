// Cluster limits: their descriptions and current usage, and a dialog for changing them.

import { html, useState } from "./vendor/preact.js";
import { request, hasRole, useLive } from "./live.js";
import { Entry, RequestStatus, exact } from "./parts.js";
import { Table } from "./tables.js";
import { Confirm } from "./confirm.js";

const MEANINGS = {
  queues_max: "Queues",
  exchanges_max: "Exchanges",
  bindings_max: "Bindings",
  sessions_max: "Client sessions",
  consumers_per_session_max: "Consumers per session",
  window_max: "Unacknowledged messages per consumer",
  ready_per_queue_max: "Ready and scheduled messages per queue",
  dedup_ids_per_queue_max: "Deduplication IDs per queue",
  remembered_per_session_max: "Operations tracked per session and shard",
  results_per_shard_max: "Results per shard, including chord parts",
  parts_per_chord_max: "Tasks per chord",
  name_bytes_max: "Length of a name or routing key, in bytes",
  policies_max: "Policies",
  locks_per_shard_max: "Locks per shard",
  lock_waiters_per_shard_max: "Lock waiters per shard",
  leases_per_session_max: "Lock leases per session",
  cache_keys_per_shard_max: "Cached keys per shard",
  cache_sessions_per_shard_max: "Sessions with cached copies, per shard",
  cache_rights_per_session_max: "Cache keys that a session can own for writing",
};

export function Limits() {
  const [changing, setChanging] = useState(null);
  const { data, fault } = useLive("cluster/limits", 10000);
  const { data: seen } = useLive("cluster/nodes", 10000);
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  const used = (name) => seen?.used?.[name];
  const columns = [
    { name: "Resource", cell: ([name]) => MEANINGS[name] ?? name },
    { name: "Used", cell: ([name]) => (used(name) === undefined ? "" : exact(used(name))), number: true },
    { name: "Maximum", cell: ([, value]) => exact(value), number: true },
    { name: "Limit", cell: ([name]) => html`<code class="faint">${name}</code>`, rank: 3 },
    { name: "", cell: (row) => hasRole("*", "admin") && html`<button onClick=${() => setChanging(row)}>Change…</button>`, number: true },
  ];
  return html`
    <p class="faint">The cluster rejects requests that would exceed a limit. Per-shard limits show the usage of the fullest shard.</p>
    <${Table} label="Limits" columns=${columns} rows=${Object.entries(data)} id=${([name]) => name} />
    ${changing && html`<${ChangeLimit} name=${changing[0]} value=${changing[1]} close=${() => setChanging(null)} />`}
  `;
}

function ChangeLimit({ name, value, close }) {
  const [next, setNext] = useState(String(value));
  const work = async () => {
    await request("cluster/limits", { method: "POST", body: { [name]: Number(next) } });
    return { text: `${name} is now ${exact(Number(next))}.` };
  };
  return html`<${Confirm} title="Change this limit?" button="Change" ready=${/^\d+$/.test(next)} work=${work} close=${close}>
    <p>${MEANINGS[name]}. This limit applies to the whole cluster.</p>
    <${Entry} label=${name} type="number" min="1" value=${next} change=${setNext} />
  <//>`;
}
