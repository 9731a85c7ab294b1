// The message list of a queue, and the detail page of a message with its task result.

import { html, useState } from "./vendor/preact.js";
import { clusterClock, linkTo, pathOf, setFields, useRoute, useLive } from "./live.js";
import { Count, RequestStatus, Field, Facts, Heading, Name, Time, ago, bytes, exact, span } from "./parts.js";
import { breakable } from "./line_breaks.js";
import { WAIT_TEXTS, waitLabel } from "./paused_tasks.js";
import { useHolders } from "./processes.js";
import { textOf } from "./results.js";
import { Table } from "./tables.js";
import { LOST_OUTCOME, isLost, isUnroutable, MessageActions } from "./confirm.js";
import { StoredResult } from "./tasks.js";

const PAGE = 100;
const TASKS = 12; // maximum number of task filter buttons

/** Return the exact match for `typed` if there is one, otherwise all names that contain it. */
export const tasksWith = (names, typed) =>
  names.includes(typed) ? [typed] : names.filter((name) => name.toLowerCase().includes(typed.toLowerCase()));

const REASONS = {
  expired: "Its TTL expired.",
  rejected: "Its consumer rejected it, or its task failed permanently.",
  maxlen: "Its queue was full.",
  delivery_limit: "It exceeded the delivery limit and may be a poison task that crashes its workers.",
  lost: `Its task was lost with its process or worker. ${LOST_OUTCOME}`,
  oversized: "Its task failed, and is too large for the task history.",
  moved: "An operator moved it.",
};
export const reasonText = (reason) => REASONS[reason] ?? reason;

/** Display names of the message states, shared by all pages. */
export const STATES = [
  ["ready", "Ready"],
  ["scheduled", "Scheduled"],
  ["checked_out", "In flight"],
  ["parked", "Dead"],
  ["departing", "In transit"],
];
const wordOf = (state) => (STATES.find(([id]) => id === state)?.[1] ?? state).toLowerCase();

/** Return the arguments of a task message, or the body of any other message. */
export function contentOf(message) {
  if (message.newest_arguments) return message.newest_arguments;
  const { argsrepr, kwargsrepr } = message.headers ?? {};
  if (typeof argsrepr !== "string") return message.body;
  const kwargs = typeof kwargsrepr === "string" && kwargsrepr !== "{}" ? ` ${kwargsrepr}` : "";
  return argsrepr + kwargs;
}

const ofState = (holderText) => ({
  ready: { name: "Age", cell: (m) => span(m.age_ms / 1000) },
  scheduled: { get name() { return `Due${clusterClock()}`; }, cell: (m) => (m.set_aside ? waitLabel(m.set_aside) : m.held ? "After the previous run" : html`<${Time} ms=${m.due_ms} />`) },
  checked_out: {
    name: "Consumer",
    cell: (m) => m.holder && html`<${Name} of=${holderText(m.holder)} /> for ${ago(m.holder.since_ms)}`,
  },
  parked: { name: "Reason", cell: (m) => html`<span title=${reasonText(m.reason)}>${m.reason}</span>` },
  departing: { name: "Reason", cell: (m) => m.reason },
});

const columns = (queue, state, holderText) => [
  {
    name: "Task",
    cell: (m) => html`<${Name}
      of=${m.task || `message ${m.id}`}
      href=${linkTo(["queues", queue.vhost, queue.name, String(m.id)])}
    />`,
  },
  { name: "Arguments", cell: (m) => html`<code><${Name} of=${contentOf(m)} /></code>`, rank: 2 },
  ofState(holderText)[state],
  { name: "Published", cell: (m) => html`<${Time} ms=${m.published_ms} />`, rank: 2 },
  { name: "Deliveries", cell: (m) => exact(m.deliveries), number: true, rank: 3 },
  { name: "Task ID", cell: (m) => html`<code class="faint">${m.task_id.slice(0, 8)}</code>`, rank: 3 },
];

const AGES = [["", "any"], ["60", "over 1 min"], ["3600", "over 1 h"], ["86400", "over 1 d"], ["604800", "over 7 d"]];
const ages = (chosen) =>
  AGES.some(([seconds]) => seconds === chosen) ? AGES : [...AGES, [chosen, `over ${span(Number(chosen))}`]];

export function Messages({ queue, state }) {
  const { query } = useRoute();
  const [chosen, setChosen] = useState(new Set());
  const [places, setPlaces] = useState([]); // the `after` cursors of this page and the previous ones
  const holderText = useHolders(state === "checked_out");
  const counted = useLive(pathOf(["queues", queue.vhost, queue.name, "groups"], { state, by: "task" }), 10000);
  const tasks = (counted.data?.groups ?? []).filter((group) => group.task);
  const typed = query.get("task") ?? "";
  const alike = tasksWith(tasks.map((group) => group.task), typed);
  const filter = {
    task: typed && alike.length === 1 ? alike[0] : typed,
    task_id: query.get("task_id") ?? "",
    older_than: query.get("older_than") ?? "",
  };
  const after = places.at(-1);
  const path = pathOf(["queues", queue.vhost, queue.name, "messages"], {
    state, ...filter, limit: PAGE, preview: 200, after: after?.join(),
  });
  const { data, fault } = useLive(path);
  const set = (changes) => {
    setPlaces([]);
    setChosen(new Set());
    setFields(changes);
  };
  const messages = data?.messages ?? [];
  const isFiltered = Object.values(filter).some(Boolean);
  return html`
    <div class="filters">
      <${Field} rest=${300} label="Task" value=${typed} change=${(task) => set({ task })} main />
      <${Field} rest=${300} label="Task ID" value=${filter.task_id} change=${(task_id) => set({ task_id })} />
      <label class="field">
        <span>Age</span>
        <select value=${filter.older_than} onChange=${(event) => set({ older_than: event.target.value })}>
          ${ages(filter.older_than).map(([seconds, text]) => html`<option key=${seconds} value=${seconds}>${text}</option>`)}
        </select>
      </label>
      <${MessageActions} queue=${queue} state=${state} filter=${filter} chosen=${chosen} came_back=${isUnroutable(queue) || messages.some((m) => m.deaths.length)} done=${() => setChosen(new Set())} />
    </div>
    <p class="buttons line">
      ${tasks.filter(({ task }) => alike.includes(task)).slice(0, TASKS).map(({ task, count }) => html`<button
        key=${task}
        aria-pressed=${task === filter.task}
        onClick=${() => set({ task: task === filter.task ? "" : task })}
      ><${Name} of=${task} /> <${Count} of=${count} /></button>`)}
    </p>
    <${RequestStatus} fault=${fault} data=${data} />
    ${data && html`<${Table}
      label="Messages"
      columns=${columns(queue, state, holderText)}
      rows=${messages}
      id=${(m) => String(m.id)}
      view=${path}
      chosen=${state === "checked_out" || state === "departing" ? undefined : chosen}
      choose=${setChosen}
      empty=${alike.length > 1 && typed ? "Several task names match. Select one above." : isFiltered ? "No matching messages." : "No messages in this state."}
    />`}
    ${(places.length > 0 || data?.next) && html`<p class="buttons">
      <button disabled=${!places.length} onClick=${() => setPlaces(places.slice(0, -1))}>Previous</button>
      <button disabled=${!data?.next} onClick=${() => setPlaces([...places, data.next])}>Next ${PAGE}</button>
      ${isFiltered && data && html`<span class="faint">${exact(data.looked)} messages searched</span>`}
    </p>`}
  `;
}

// --- Message detail --------------------------------------------------------------------------

function stateText(message, holderText) {
  const [death] = message.deaths;
  if (message.state === "ready" && isUnroutable({ name: message.queue }))
    return html`The routing key <bdi>${message.routing_key}</bdi> matched no binding of exchange <bdi>${message.exchange}</bdi>. Add a binding and redrive this task, or move it to a queue.`;
  if (message.state === "ready" && isLost({ name: message.queue }))
    return `This task was lost with its process or worker, and stays here until you retry or dismiss it. ${LOST_OUTCOME}`;
  if (message.state === "ready" && death)
    return html`This message was dead-lettered from queue <bdi>${death.queue}</bdi>. ${reasonText(death.reason)} It stays here until it is consumed, moved or deleted.`;
  switch (message.state) {
    case "ready":
      return `This message has been waiting for a worker for ${span(message.age_ms / 1000)}.`;
    case "scheduled":
      if (message.set_aside) return `This task is ${WAIT_TEXTS[message.set_aside] ?? "set aside"}.`;
      if (message.held) return "This unique task is waiting for its previous run to finish.";
      return html`This message is scheduled for <${Time} ms=${message.due_ms} />${clusterClock()}.`;
    case "checked_out":
      return message.holder
        ? html`This message was delivered to <bdi>${holderText(message.holder)}</bdi> ${ago(message.holder.since_ms)} ago and is unacknowledged.`
        : "This message is in flight.";
    case "parked":
      return `This message is a dead letter. ${reasonText(message.reason)} It stays here until you retry, move or delete it.`;
    default:
      return "This message is in transit to another queue.";
  }
}

export function Pairs({ of }) {
  const shown = Object.entries(of).filter(([, value]) => value !== null && value !== "");
  return html`<dl class="pairs">
    ${shown.map(([word, value]) => html`<dt key=${word}><bdi>${word}</bdi></dt><dd><pre>${textOf(value)}</pre></dd>`)}
  </dl>`;
}

export function Message({ vhost, name, id }) {
  const { data: message, fault } = useLive(pathOf(["queues", vhost, name, "messages", id]));
  const holderText = useHolders(message?.state === "checked_out");
  const task = useLive(message?.task_id ? pathOf(["tasks", message.task_id], { vhost }) : null);
  const title = message?.task || `Message ${id}`;
  // Wait for the result too, to avoid a layout shift when it arrives.
  if (!message || (message.task_id && !task.data && !task.fault))
    return html`<${Heading} title=${title} /><${RequestStatus} fault=${fault} />`;
  const gone = fault?.status === 404;
  const { state } = message;
  return html`
    <${Heading} title=${title}>
      ${!gone && html`<${MessageActions}
        queue=${{ vhost, name }}
        state=${state}
        filter=${{}}
        chosen=${new Set([id])}
        one
        came_back=${isUnroutable({ name }) || message.deaths.length > 0}
        done=${() => {}}
      />`}
    <//>
    ${gone
      ? html`<p class="fault warning">This message is no longer in the queue. Showing its last known state.</p>`
      : html`<p class=${state === "parked" || message.deaths.length ? "fault" : "note"}>${stateText(message, holderText)}</p>`}
    <div class="card">
      <${Facts}
        of=${[
          ["Queue", html`<${Name} of=${name} href=${linkTo(["queues", vhost, name], { state })} />`],
          ["Task ID", message.task_id && html`<a class="mono" href=${linkTo(["tasks"], { id: message.task_id, vhost })}>${message.task_id}</a>`],
          ["Deliveries", exact(message.deliveries)],
          ["Priority", message.priority],
          ["Size", bytes(message.bytes)],
          ["Expires", message.expires_ms && html`<${Time} ms=${message.expires_ms} />`],
          ["Sent by", message.headers.origin && html`<${Name} of=${String(message.headers.origin)} />`],
          ["Retries", message.headers.retries],
        ]}
      />
    </div>
    <div class="card"><h2>Arguments</h2><pre>${contentOf(message)}</pre></div>
    ${message.task_id && html`<${StoredResult} asked=${task} />`}
    <div class="split">
      <div class="card">
        <h2>History</h2>
        <ol class="moments">
          ${message.timeline.map(
            (moment, i) => html`<li key=${i}>
              ${moment.is_now ? "now" : html`<${Time} ms=${moment.at_ms} />`} <b>${wordOf(moment.what)}</b> <bdi>${breakable(moment.text)}</bdi>
            </li>`,
          )}
        </ol>
      </div>
      <div class="card">
      ${message.deaths.length > 0 && html`<details>
        <summary>Dead-letter history</summary>
        ${message.deaths.map((death, i) => html`<${Pairs} key=${i} of=${death} />`)}
      </details>`}
      <details><summary>Headers</summary><${Pairs} of=${message.headers} /></details>
      <details><summary>Properties</summary><${Pairs} of=${message.properties} /></details>
      <details><summary>Body, ${bytes(message.body_bytes)}</summary><pre>${message.body}</pre></details>
      </div>
    </div>
  `;
}
