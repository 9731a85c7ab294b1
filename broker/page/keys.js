// The fairness keys of a queue: their backlog, their running tasks and the limits that block them.

import { html } from "./vendor/preact.js";
import { pathOf, setFields, useRoute, useLive } from "./live.js";
import { Count, RequestStatus, Field, Name, Time, span } from "./parts.js";
import { Table } from "./tables.js";

const LIMITS = {
  "running-per-key": "key concurrency limit",
  "rate-per-key": "key rate limit",
  running: "queue concurrency limit",
  rate: "queue rate limit",
};

const waitsFor = (key) =>
  key.held_until_ms
    ? html`<span class="word warning">on hold until <${Time} ms=${key.held_until_ms} /></span>`
    : (LIMITS[key.waits_for] ?? "");

const COLUMNS = [
  { name: "Key", cell: (k) => (k.key ? html`<${Name} of=${k.key} />` : html`<i>no key</i>`), by: (k) => k.key },
  { name: "Ready", cell: (k) => html`<${Count} of=${k.ready} />`, by: (k) => k.ready, number: true },
  { name: "Running", cell: (k) => html`<${Count} of=${k.running} />`, by: (k) => k.running, number: true },
  { name: "Oldest", cell: (k) => span(k.oldest_age_s), by: (k) => k.oldest_age_s, number: true, rank: 2 },
  { name: "Blocked by", cell: waitsFor, by: (k) => k.waits_for },
  { name: "Weight", cell: (k) => k.weight, by: (k) => k.weight, number: true, rank: 2 },
  { name: "Concurrency limit", cell: (k) => k.running_max ?? "", by: (k) => k.running_max, number: true, rank: 3 },
  { name: "Rate limit", cell: (k) => k.rate, by: (k) => k.rate, rank: 3 },
];

export function Keys({ queue }) {
  const { query } = useRoute();
  const key = query.get("key") ?? "";
  const { data, fault } = useLive(pathOf(["queues", queue.vhost, queue.name, "keys"], { key }));
  const more = !key && data?.total > data?.keys.length;
  return html`
    <div class="filters">
      <${Field} label="Key" value=${key} change=${(text) => setFields({ key: text })} rest=${300} />
    </div>
    <${RequestStatus} fault=${fault} data=${data} />
    ${data &&
    html`<${Table}
      label="Fairness keys"
      columns=${COLUMNS}
      rows=${data.keys}
      id=${(k) => k.key}
      empty=${key ? "This key has no messages or settings in this queue." : "No messages have a fairness key. Set one with the x-key header."}
    />`}
    ${more && html`<p class="empty">Showing the ${data.keys.length} of <${Count} of=${data.total} /> keys with the most ready messages.</p>`}
  `;
}
