// Tenants: the backlog, runs and limits of each fairness key, in one queue or in all of them.

import { html, useState } from "./vendor/preact.js";
import { hasRole, linkTo, pathOf, setFields, useRoute, useLive, vhostIn } from "./live.js";
import { Count, RequestStatus, Field, Heading, Name, Time, duration, share, span } from "./parts.js";
import { StateBadge } from "./icons.js";
import { KeyButtons } from "./key_actions.js";
import { SPANS, TimeRangeSelector, Vhosts, spanIn } from "./scope.js";
import { Table } from "./tables.js";

const ROWS = 50;

const KEY_SOURCE = "A task's fairness key is its x-key header, which raftmq_scope does not set.";

const LIMITS = {
  "running-per-key": "key concurrency limit",
  "rate-per-key": "key rate limit",
  running: "queue concurrency limit",
  rate: "queue rate limit",
};

/** The column for each order in which the node can list the keys. */
const ORDERS = { ready: "Ready", runs: "Runs", failed: "Failed", busy: "Worker time" };

function Limits({ of }) {
  const settings = [of.running_max && `${of.running_max} at a time`, of.rate, of.weight > 1 && `weight ${of.weight}`].filter(Boolean);
  return html`<div class="key-limits">
    ${of.held_until_ms
      ? html`<${StateBadge} of="paused">on hold until <${Time} ms=${of.held_until_ms} /><//>`
      : LIMITS[of.waits_for] && html`<${StateBadge} of="waiting">${LIMITS[of.waits_for]}<//>`}
    <span class="faint">${settings.join(", ")}</span>
  </div>`;
}

function columns({ vhost, since, stats, hasQueues, hasShares, open }) {
  const tasks = (k, fields) => k.key && hasRole(vhost, "app") && linkTo(["tasks"], { vhost, queue: k.queue, key: k.key, ...fields });
  const count = (name, field, rank, fields) => ({
    name, rank, number: true,
    by: Object.hasOwn(ORDERS, field) ? (k) => k[field] : undefined,
    cell: (k) => {
      const href = k[field] && tasks(k, fields);
      const number = html`<${Count} of=${k[field]} />`;
      return href ? html`<a class=${field === "failed" ? "error" : ""} href=${href}>${number}</a>` : number;
    },
  });
  const queue = (k) => html`<${Name} of=${k.queue} href=${linkTo(["queues", vhost, k.queue])} />`;
  const buttons = (k) => html`<${KeyButtons} of=${{ ...k, vhost }} open=${open} />`;
  const key = (k) => html`
    ${k.key ? html`<${Name} of=${k.key} href=${tasks(k, { state: "queued" })} />` : html`<i>no key</i>`}
    <div class="narrow">
      <span class="faint">${hasQueues && html`in <${Name} of=${k.queue} />`}${k.ready > 0 && `${hasQueues ? ", " : ""}oldest ${span(k.oldest_age_s)}`}</span>
      <${Limits} of=${k} />${buttons(k)}
    </div>`;
  const busy = (k) =>
    k.ran_total_s
      ? html`${duration(k.ran_total_s)} ${hasShares && html`<span class="faint key-share">${share(k.ran_total_s, stats.ran_total_s)}</span>`}`
      : html`<${Count} />`;
  return [
    { name: "Key", cell: key },
    hasQueues && { name: "Queue", cell: queue, rank: 2 },
    count("Ready", "ready", 1, { state: "queued" }),
    count("In flight", "running", 2, { state: "running" }),
    { name: "Oldest", cell: (k) => span(k.oldest_age_s), number: true, rank: 2, title: "Age of the oldest ready message" },
    ...(stats.has_runs
      ? [
          count("Runs", "runs", 3, { since }),
          count("Failed", "failed", 1, { state: "failed", since }),
          { name: "Worker time", cell: busy, by: (k) => k.ran_total_s, number: true, rank: 3, title: "Total run time, and its share of the total of all keys" },
        ]
      : []),
    { name: "Limits", cell: (k) => html`<${Limits} of=${k} />`, rank: 2 },
    hasRole(vhost, "app") && { name: "Actions", cell: buttons, number: true, rank: 2 },
  ].filter(Boolean);
}

/** Poll the keys' statistics. */
function useKeyStats({ vhost, queue, key, since, sort }) {
  const view = JSON.stringify([vhost, queue]);
  return useLive(pathOf(["keys"], { vhost, queue, key, since, sort, limit: ROWS }), SPANS[since].every, { view });
}

/** queue: "" for all queues. children: further filters. */
function KeyTable({ vhost, queue, hasQueues, children }) {
  const { query } = useRoute();
  const [dialog, setDialog] = useState(null);
  const key = query.get("key") ?? "";
  const since = spanIn(query);
  const sort = Object.hasOwn(ORDERS, query.get("sort")) ? query.get("sort") : "ready";
  const { data, fault } = useKeyStats({ vhost, queue, key, since, sort });
  const open = (Change, of) => setDialog({ Change, of });
  const choose = (name) => setFields({ sort: Object.keys(ORDERS).find((id) => ORDERS[id] === name.replace(/^-/, "")) });
  return html`<div class="stack tenants">
    <div class="filters">
      <${Field} label="Key" value=${key} change=${(text) => setFields({ key: text })} rest=${300} main=${hasQueues || undefined} />
      ${children}
    </div>
    <${RequestStatus} fault=${fault} data=${data} />
    ${data &&
    html`<${Table}
      label="Fairness keys"
      columns=${columns({ vhost, since, stats: data, hasQueues, hasShares: !key, open })}
      rows=${data.keys}
      id=${(k) => JSON.stringify([k.queue, k.key])}
      sort=${`-${ORDERS[sort]}`}
      onSort=${choose}
      empty=${key ? `This key has no messages, and no runs ${SPANS[since].words}.` : `No messages have a fairness key. ${KEY_SOURCE}`}
    />`}
    <p class="faint" hidden=${!data?.keys.length && !data?.notes.length}>
      ${data?.has_more && `Showing the top ${data.keys.length} keys. `}
      ${data?.has_runs && html`Runs, failures and worker time are counted since <${Time} ms=${data.since_ms - (data.since_ms % 1000)} />. `}
      ${data?.keys.some((k) => !k.key) && `${KEY_SOURCE} `}
      ${data?.notes.join(" ")}
    </p>
    ${dialog && html`<${dialog.Change} of=${dialog.of} close=${() => setDialog(null)} />`}
  </div>`;
}

/** The fairness keys tab of a queue's page. */
export const Keys = ({ queue }) => html`<${KeyTable} vhost=${queue.vhost} queue=${queue.name} />`;

export function Tenants() {
  const { query } = useRoute();
  const vhost = vhostIn(query);
  const queue = query.get("queue") ?? "";
  const { data } = useLive("queues", 10000);
  const names = (data ?? []).filter((q) => q.vhost === vhost && !q.exclusive && !q.auto_delete).map((q) => q.name);
  return html`
    <${Heading} title="Tenants"><${Vhosts} vhost=${vhost} /><${TimeRangeSelector} since=${spanIn(query)} /><//>
    <${KeyTable} vhost=${vhost} queue=${queue} hasQueues>
      <label class="field">
        <span>Queue</span>
        <select value=${queue} onChange=${(event) => setFields({ queue: event.target.value })}>
          ${[...new Set(["", queue, ...names])].sort().map((name) => html`<option key=${name} value=${name}>${name || "All queues"}</option>`)}
        </select>
      </label>
    <//>
  `;
}
