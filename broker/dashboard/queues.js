// The queue list, and the detail page of a queue with its counts, settings and messages.

import { html, useRef, useState } from "./vendor/preact.js";
import { linkTo, hasRole, pathOf, setFields, useRoute, useLive } from "./live.js";
import { Count, Facts, RequestStatus, Field, Heading, Name, Rate, Tabs, exact, span } from "./parts.js";
import { DepthSpark, HistoryCharts, SampledCharts, useQueueHistory } from "./queue_history.js";
import { TimeRangeSelector, spanIn, useDeploys } from "./scope.js";
import { Table } from "./tables.js";
import { DeleteQueue, isForOperators, PauseQueue } from "./confirm.js";
import { Keys } from "./keys.js";
import { WaitingTasks, setAsideCount, useWaitingTasks } from "./paused_tasks.js";
import { Messages, STATES } from "./messages.js";

/** Return whether a queue is temporary, like those for replies, events and remote control. */
export const isTemporary = (queue) => queue.exclusive || (queue.auto_delete && !queue.durable);

const SPARKS_MAX = 25; // each needs a request, so longer lists have none

const columns = (vhosts, sparks) =>
  [
    vhosts && { name: "Virtual host", cell: (q) => html`<${Name} of=${q.vhost} />`, by: (q) => q.vhost, rank: 2 },
    {
      name: "Queue",
      cell: (q) => html`<${Name} of=${q.name} href=${linkTo(["queues", q.vhost, q.name])} />
        ${q.settings.paused && html` <span class="word warning">paused</span>`}
        ${setAsideCount(q) > 0 && html` <span class="word warning">${exact(setAsideCount(q))} set aside</span>`}
        ${q.ready > 0 && !q.consumers && !isForOperators(q) && html` <span class="word warning narrow">no consumers</span>`}`,
      by: (q) => q.name.toLowerCase(),
    },
    sparks && {
      name: "Last hour", title: "Ready messages in the last hour", rank: 4,
      cell: (q) => !isTemporary(q) && html`<${DepthSpark} queue=${q} />`,
    },
    count("Ready", "ready"),
    { name: "Scheduled", rank: 2, number: true, by: (q) => q.scheduled_for_later, cell: (q) => html`<${Count} of=${q.scheduled_for_later} />` },
    count("In flight", "checked_out", 2),
    {
      name: "Dead",
      cell: (q) =>
        q.parked
          ? html`<a href=${linkTo(["queues", q.vhost, q.name], { state: "parked" })}><${Count} of=${q.parked} /></a>`
          : html`<${Count} of=${0} />`,
      by: (q) => q.parked,
      number: true,
    },
    { name: "Oldest", cell: (q) => span(q.oldest_age_s), by: (q) => q.oldest_age_s, number: true },
    rate("In/s", "publish_rate"),
    rate("Out/s", "ack_rate"),
    {
      name: "Consumers",
      cell: (q) =>
        q.ready && !q.consumers && !isForOperators(q) ? html`<span class="word warning">none</span>` : html`<${Count} of=${q.consumers} />`,
      by: (q) => q.consumers,
      number: true,
      rank: 2,
    },
  ].filter(Boolean);

const count = (name, field, rank) => ({
  name, rank, number: true, by: (q) => q[field], cell: (q) => html`<${Count} of=${q[field]} />`,
});
const rate = (name, field) => ({
  name, rank: 3, number: true, by: (q) => q[field], cell: (q) => html`<${Rate} of=${q[field]} />`,
});

export function QueueTable({ queues, ...more }) {
  const vhosts = new Set(queues.map((q) => q.vhost)).size > 1;
  return html`<${Table} label="Queues" columns=${columns(vhosts, queues.filter((q) => !isTemporary(q)).length <= SPARKS_MAX)} rows=${queues} id=${(q) => JSON.stringify([q.vhost, q.name])} ...${more} />`;
}

export function Queues() {
  const { query } = useRoute();
  const { data, fault } = useLive("queues");
  const filter = query.get("filter") ?? "";
  const all = query.has("all");
  const wanted = filter.toLowerCase();
  const shown = (data ?? []).filter(
    (q) => (all || !isTemporary(q)) && `${q.vhost} ${q.name}`.toLowerCase().includes(wanted),
  );
  const passing = (data ?? []).filter(isTemporary).length;
  return html`
    <${Heading} title="Queues">
      <div class="filters">
        <${Field} label="Name" value=${filter} change=${(text) => setFields({ filter: text })} main />
        <label class="check" title="Reply, event and remote control queues, which exist only while a client is connected">
          <input type="checkbox" checked=${all} onClick=${() => setFields({ all: all ? "" : 1 })} />
          show temporary queues (${passing})
        </label>
      </div>
    <//>
    <${RequestStatus} fault=${fault} data=${data} />
    ${data &&
    html`<${QueueTable}
      queues=${shown}
      sort=${query.get("sort") ?? "Queue"}
      onSort=${(sort) => setFields({ sort })}
      empty=${filter ? "No matching queues." : "No queues yet. Start a worker or send a task to create one."}
    />`}
  `;
}

export function Queue({ vhost, name }) {
  const { query } = useRoute();
  const { data: queue, fault } = useLive(pathOf(["queues", vhost, name]));
  const [[Change], setChange] = useState([]); // wrapped in an array, because Preact would call a bare function
  const first = useRef(null); // the first non-empty state; its tab stays selected after it empties
  const since = spanIn(query);
  const history = useQueueHistory(vhost, name, queue && isTemporary(queue) ? null : since);
  const deploys = useDeploys(vhost);
  const everywhere = useWaitingTasks(vhost);
  const gone = fault?.status === 404;
  if (!queue || gone)
    return html`<${Heading} title=${name} /><${RequestStatus} fault=${fault} />`;
  first.current ??= (STATES.find(([id]) => queue[id]) ?? STATES[0])[0];
  const state = query.get("state") ?? first.current;
  const waiting = queue.set_aside.map((own) => ({
    ...everywhere.find((each) => each.task === own.task && each.state === own.state),
    ...own,
    fails_ms: queue.consumers ? own.fails_ms : null,
  }));
  return html`
    <${Heading} title=${name}>
      ${queue.settings.paused && html`<span class="word warning">paused</span>`}
      ${!history.isMissing && html`<${TimeRangeSelector} since=${since} />`}
      ${hasRole(vhost, "operator") && html`<button onClick=${() => setChange([PauseQueue])}>${queue.settings.paused ? "Resume…" : "Pause…"}</button>`}
      ${hasRole(vhost, "app") && html`<button class="danger" onClick=${() => setChange([DeleteQueue])}>Delete queue…</button>`}
    <//>
    <${RequestStatus} fault=${fault} data=${queue} />
    <div class="card">
      <${Facts}
        of=${[
          ["Virtual host", vhost],
          ["Oldest message", span(queue.oldest_age_s)],
          ["In/s", html`<${Rate} of=${queue.publish_rate} />`],
          ["Out/s", html`<${Rate} of=${queue.ack_rate} />`],
          // Show the warning inline rather than on its own line, so that the messages below do not shift.
          ["Consumers", queue.ready > 0 && !queue.consumers && !isForOperators(queue)
            ? html`<span class="word warning">none: start a worker with -Q <${Name} of=${queue.name} /></span>`
            : html`<${Count} of=${queue.consumers} />`],
          ["Shard", queue.shard],
          ["Policy", queue.policy],
          ...Object.entries(queue.settings).map(([word, value]) => [word, html`<code>${String(value)}</code>`]),
        ]}
      />
    </div>
    <${WaitingTasks} vhost=${vhost} waiting=${waiting} />
    ${history.isMissing
      ? html`<${SampledCharts} queue=${queue} deploys=${deploys} height=${120} />`
      : html`<${HistoryCharts} history=${history} age deploys=${deploys} height=${120} />`}
    <${Tabs}
      label="Messages by state"
      of=${[
        ...STATES.filter(([id]) => id !== "departing" || queue[id] || state === id).map(([id, text]) => [id, id === "scheduled" && setAsideCount(queue) ? "Scheduled or set aside" : text, queue[id]]),
        ...(queue.keys != null || state === "keys" ? [["keys", "Fairness keys", queue.keys]] : []),
      ]}
      chosen=${state}
      choose=${(id) => setFields({ state: id })}
    />
    ${state === "keys"
      ? html`<${Keys} queue=${queue} />`
      : hasRole(vhost, "app")
      ? html`<${Messages} key=${state} queue=${queue} state=${state} />`
      : html`<p class="empty">Your role can see only message counts. Viewing messages requires the app role.</p>`}
    ${Change && html`<${Change} queue=${queue} close=${() => setChange([])} />`}
  `;
}
