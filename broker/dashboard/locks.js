// The Locks and caches page: lock holders and waiters, deadlocks, and caches.

import { html, useState } from "./vendor/preact.js";
import { request, hasRole, pathOf, setFields, useRoute, useLive, vhostIn } from "./live.js";
import { Count, Facts, RequestStatus, Field, Heading, Name, Tabs, Time, plural, span } from "./parts.js";
import { Table } from "./tables.js";
import { Confirm } from "./confirm.js";

const TABS = [["locks", "Locks"], ["waits", "Wait graph"], ["deadlocks", "Deadlocks"], ["caches", "Caches"]];

export function Locks() {
  const { query } = useRoute();
  const tab = query.get("tab") ?? "locks";
  const vhost = vhostIn(query, "/");
  const Shown = { locks: LockList, waits: Graph, deadlocks: Deadlocks, caches: Caches }[tab] ?? LockList;
  return html`
    <${Heading} title="Locks and caches">
      <${Field} rest=${300} label="Virtual host" value=${vhost} change=${(text) => setFields({ vhost: text })} size="12" />
    <//>
    <${Tabs} label="Locks and caches" of=${TABS} chosen=${tab} choose=${(id) => setFields({ tab: id })} />
    <${Shown} key=${tab} vhost=${vhost} query=${query} />
  `;
}

const partyText = ({ host, pid, agent, session }) =>
  host ? `${host}, process ${pid}` : `session ${session}, ${agent}`;

const lockText = (lock) => (lock.domain ? `${lock.domain}: ${lock.name}` : lock.name);

// --- Locks -----------------------------------------------------------------------------------

function LockList({ vhost, query }) {
  const [breaking, setBreaking] = useState(null);
  const prefix = query.get("prefix") ?? "";
  const waiting = query.get("waiting") ?? "";
  const { data, fault } = useLive(pathOf(["locks"], { vhost, prefix, waiting, limit: 200 }));
  const holders = (lock) =>
    lock.holders.length
      ? html`<${Name} of=${partyText(lock.holders[0].by)} />${lock.held > 1 && ` and ${lock.held - 1} more`}`
      : html`<span class="faint">none</span>`;
  const columns = [
    { name: "Lock", cell: (lock) => html`<${Name} of=${lockText(lock)} />` },
    { name: "Held by", cell: holders },
    { name: "Held for", cell: (lock) => lock.holders[0] && span(lock.holders[0].held_ms / 1000), number: true },
    { name: "Waiting", cell: (lock) => html`<${Count} of=${lock.waiting} />`, by: (lock) => lock.waiting, number: true },
    {
      name: "Longest wait",
      cell: (lock) => (lock.waiters[0] ? span(lock.waiters[0].waited_ms / 1000) : "–"),
      number: true, rank: 2,
    },
    { name: "Mode", cell: (lock) => (lock.limit ? `${lock.held} of ${lock.limit} permits` : lock.mode), rank: 3 },
    { name: "Note", cell: (lock) => html`<${Name} of=${lock.holders[0]?.note || " "} />`, rank: 3 },
    { name: "", number: true, cell: (lock) => lock.held > 0 && hasRole(vhost, "operator") && html`<button class="danger" onClick=${() => setBreaking(lock)}>Break…</button>` },
  ];
  return html`
    <div class="filters">
      <${Field} rest=${300} label="Name prefix" value=${prefix} change=${(text) => setFields({ prefix: text })} main />
      <label class="check">
        <input type="checkbox" checked=${waiting} onClick=${() => setFields({ waiting: waiting ? "" : 1 })} />
        only locks with waiters
      </label>
    </div>
    <${RequestStatus} fault=${fault} data=${data} />
    ${data && html`<${Table}
      label="Locks" columns=${columns} rows=${data.locks}
      id=${(lock) => JSON.stringify([lock.domain, lock.name])}
      empty="No matching locks."
    />`}
    ${data && !hasRole(vhost, "app") && html`<p class="more">Names in a domain can contain task arguments, so viewing and filtering them requires the app role.</p>`}
    ${data?.next && html`<p class="more">Showing the first 200 locks. Use the filter to see others.</p>`}
    ${breaking && html`<${Break} lock=${breaking} close=${() => setBreaking(null)} />`}
  `;
}

function Break({ lock, close }) {
  const work = async () => {
    const path = pathOf(["locks", lock.vhost, lock.name], { domain: lock.domain });
    const { freed } = await request(path, { method: "DELETE" });
    return { text: `${plural(freed, "holder")} lost the lock ${lockText(lock)}.` };
  };
  return html`<${Confirm} title="Break this lock?" button="Break lock" danger name=${lock.name} work=${work} close=${close}>
    <p>
      ${plural(lock.held, "holder")} will lose the lock but may keep working briefly.
      ${lock.waiting > 0 && ` The next of ${plural(lock.waiting, "waiter")} will acquire it.`}
    </p>
  <//>`;
}

// --- Wait-for graph --------------------------------------------------------------------------

const partyKey = (party) => `${party.session}.${party.agent}`;

function Graph({ vhost }) {
  const { data, fault } = useLive(pathOf(["locks", "waits"], { vhost }));
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  const waiters = new Map(); // incoming edges, keyed by holder
  for (const edge of data.edges) {
    const key = partyKey(edge.blocker);
    waiters.set(key, [...(waiters.get(key) ?? []), edge]);
  }
  const waits = new Set(data.edges.map((edge) => partyKey(edge.waiter)));
  const first = data.edges.map((edge) => edge.blocker).filter((party) => !waits.has(partyKey(party)));
  const roots = [...new Map(first.map((party) => [partyKey(party), party])).values()];
  // Show each waiter only once, even if it waits for several holders, so that the tree is finite.
  const shown = new Set();
  const below = (party) => {
    const edges = (waiters.get(partyKey(party)) ?? []).filter((edge) => !shown.has(partyKey(edge.waiter)));
    edges.forEach((edge) => shown.add(partyKey(edge.waiter)));
    return edges.length > 0 && html`<ul class="tree">
      ${edges.map((edge) => html`<li key=${partyKey(edge.waiter)}>
        <${Name} of=${partyText(edge.waiter)} /> is waiting for <b><${Name} of=${lockText(edge)} /></b>${" "}
        <span class="faint">(${span(edge.waited_ms / 1000)})</span>
        ${below(edge.waiter)}
      </li>`)}
    </ul>`;
  };
  if (!roots.length) return html`<p class="empty">No clients are waiting for a lock.</p>`;
  return html`
    ${roots.map((party) => html`<div class="card" key=${partyKey(party)}>
      <b><${Name} of=${partyText(party)} /></b> is blocking: ${below(party)}
    </div>`)}
    ${data.cut && html`<p class="more">There are more waiters than this page shows.</p>`}
  `;
}

function Deadlocks({ vhost }) {
  const { data, fault } = useLive(pathOf(["locks", "deadlocks"], { vhost }));
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  if (!data.deadlocks.length) return html`<p class="empty">No deadlocks since the current shard leaders took over.</p>`;
  return data.deadlocks.map((found) => html`<div class="card" key=${`${found.at_ms}.${partyKey(found.victim)}`}>
    <h2><${Time} ms=${found.at_ms} /></h2>
    <ol>
      ${found.cycle.map((step, i) => html`<li key=${i}>
        <${Name} of=${partyText(step.by)} /> waited for <b><${Name} of=${lockText(step)} /></b>
      </li>`)}
    </ol>
    <p>The request from <${Name} of=${partyText(found.victim)} /> was rejected to break the deadlock.</p>
  </div>`);
}

// --- Caches ----------------------------------------------------------------------------------

const SCHEDULE_CACHES = ["raftmq.schedules", "raftmq.schedule-runs"];

function Caches({ vhost }) {
  const [flushing, setFlushing] = useState(null);
  const { data, fault } = useLive(pathOf(["caches"], { vhost }));
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  const { hits = 0, misses = 0 } = data.totals.clients;
  const columns = [
    { name: "Cache", cell: (each) => html`<${Name} of=${each.cache} />` },
    { name: "Keys", cell: (each) => html`<${Count} of=${each.keys} />${each.cut && " or more"}`, number: true },
    { name: "", cell: (each) => hasRole(vhost, "app") && !SCHEDULE_CACHES.includes(each.cache) && html`<button class="danger" onClick=${() => setFlushing(each)}>Delete keys…</button>`, number: true },
  ];
  return html`
    <div class="card"><${Facts} of=${[
      ["Local hit rate", hits + misses > 0 && `${(Math.floor((1000 * hits) / (hits + misses)) / 10).toFixed(1)}%`],
      ["Writes", html`<${Count} of=${data.totals.writes} />`],
      ["Client copies", html`<${Count} of=${data.totals.copies} />`],
      ["Clients", html`<${Count} of=${data.totals.sessions} />`],
    ]} /></div>
    <${Table} label="Caches" columns=${columns} rows=${data.caches} id=${(each) => each.cache} empty="No cached keys in this virtual host." />
    ${flushing && html`<${Flush} vhost=${vhost} cache=${flushing} close=${() => setFlushing(null)} />`}
  `;
}

function Flush({ vhost, cache, close }) {
  const work = async () => {
    const { done } = await request(pathOf(["caches", vhost, cache.cache]), { method: "DELETE" });
    return { text: `${plural(done, "key")} in ${cache.cache} ${done === 1 ? "was" : "were"} deleted.` };
  };
  return html`<${Confirm}
    title="Delete all keys in this cache?" button="Delete keys" danger name=${cache.cache} work=${work} close=${close}
  >
    <p>Applications will have to recompute or reload the values.</p>
  <//>`;
}
