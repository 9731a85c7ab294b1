// The running, queued, scheduled and retrying tabs of the task list.
//
// The first page refreshes automatically. Asking for more rows switches to a search, which does not.

import { html, useEffect, useState } from "./vendor/preact.js";
import { CHANGED, here, linkTo } from "./live.js";
import { Name, RequestStatus, Time, exact, plural, span } from "./parts.js";
import { StateBadge } from "./icons.js";
import { WAIT_TEXTS } from "./paused_tasks.js";
import { ProgressBar } from "./results.js";
import { TerminateTask, stackLink } from "./running.js";
import { taskLink, workerLink } from "./scope.js";
import { Table } from "./tables.js";
import { Revoke, RunNow } from "./task_actions.js";
import { SearchSummary, useSearch } from "./task_search.js";
import { RevokeSelected, SelectionButton, useSelection } from "./task_selection.js";

export const PAGE = 50;

/** The badge of each `detail`: its look, text and tooltip. */
const DETAILS = {
  hung: ["hung", "may be hung", "It has been running far longer than usual."],
  reserved: ["reserved", "reserved", "A worker has received it, but has not started it."],
  limited: ["paused", "limited", "It waits for a rate or concurrency limit."],
  "on hold": ["paused", "on hold", "Its fairness key is on hold."],
  unique: ["queued", "after previous run", "It waits for the previous run of this unique task."],
  revoked: ["revoked", "revoked", "It will not run. A worker has yet to store its final state."],
  expired: ["revoked", "expired", "It will not run. A worker has yet to store its final state."],
  lost: ["lost", "lost", "A worker has yet to store its final state."],
  paused: ["paused", "paused", "Its queue or task name is paused."],
  resuming: ["paused", "resuming"],
};

function stateOf({ state, detail }) {
  const [look, text, title = `It is ${WAIT_TEXTS[detail] ?? detail}.`] = DETAILS[detail] ?? ["paused", "no worker"];
  return detail ? html`<span title=${title}><${StateBadge} of=${look}>${text}<//></span>` : html`<${StateBadge} of=${state} />`;
}

/** Return a column in which each row's fairness key links to the list of that key's tasks. */
export function keyColumn(vhost) {
  const { query } = here();
  const linkOf = (key) => linkTo(["tasks"], { ...Object.fromEntries(query), name: "", ...(query.has("name") && { task: query.get("name") }), vhost, key });
  return { name: "Fairness key", rank: 3, cell: ({ key }) => key && html`<${Name} of=${key} href=${linkOf(key)} />` };
}

function timeColumn(state, now_ms) {
  const since = (ms) => span((now_ms - ms) / 1000);
  if (state === "queued") return { name: "Age", cell: (task) => since(task.sent_ms) };
  if (state !== "running")
    return { name: "Due", cell: ({ due_ms }) => html`<div>${due_ms > now_ms ? `in ${span((due_ms - now_ms) / 1000)}` : "now"}</div><div class="faint"><${Time} ms=${due_ms} /></div>` };
  const bound = (task) => html`<span title="Time since its worker received it">≤ ${span(Math.max(1, (now_ms - task.delivered_ms) / 1000))}</span>`;
  return { name: "Run time", cell: (task) => (task.begun_ms ? span(task.ran_s) : bound(task)) };
}

function Progress({ of: { done, total, state } }) {
  if (done !== null && total) return html`<${ProgressBar} done=${done} total=${total} />`;
  return html`<bdi class="faint">${done === null ? state : `${exact(done)} done`}</bdi>`;
}

const isActionable = (task) => Boolean(task.task_id) && task.detail !== "revoked" && !["revoked", "failed", "dead"].includes(task.state);

function Actions({ vhost, task, decide }) {
  if (!isActionable(task)) return html`<div hidden></div>`;
  const button = (Dialog, text, kind) => html`<button key=${text} class=${kind} onClick=${() => decide({ Dialog, props: { task, id: task.task_id } })}>${text}</button>`;
  const mayWake = task.state !== "queued" && !task.worker;
  return html`<div class="buttons">
    ${task.state === "running"
      ? [html`<a key="stack" class="button" href=${stackLink(vhost, task.task_id)}>Stack</a>`, button(TerminateTask, "Terminate…", "danger")]
      : [mayWake && button(RunNow, "Run now…"), button(Revoke, "Revoke…", "danger")]}
  </div>`;
}

function TaskTable({ filters: { vhost, state }, tasks, now_ms, view, empty, decide, selected }) {
  const time = timeColumn(state, now_ms);
  const actions = (task) => html`<${Actions} vhost=${vhost} task=${task} decide=${decide} />`;
  const linkOf = (task) => (task.task_id ? taskLink(vhost, task.task_id) : linkTo(["queues", vhost, task.queue, String(task.message_id)]));
  const columns = [
    {
      name: "Task",
      wraps: true,
      cell: (task) => html`<div class="run">
        <${Name} of=${task.task || `message ${task.message_id}`} href=${linkOf(task)} />
        <bdi class="mono" title=${task.arguments}>${task.arguments}</bdi>
        <div>${task.progress && html`<${Progress} of=${task.progress} />`}</div>
        <div class="narrow">${actions(task)}</div>
      </div>`,
    },
    {
      name: "State",
      cell: (task) => html`${stateOf(task)}
        ${task.retries > 0 && html`<div class="faint">retry ${exact(task.retries)}</div>`}
        <div class="narrow faint">${time.cell(task)}</div>`,
    },
    { ...time, number: true, rank: 2 },
    { name: "Queue", rank: 3, cell: (task) => html`<${Name} of=${task.queue} href=${linkTo(["queues", vhost, task.queue])} />` },
    keyColumn(vhost),
    { name: "Worker", rank: 4, cell: (task) => task.worker && html`<${Name} of=${task.worker} href=${workerLink(vhost, task.worker)} />` },
    { name: "Actions", number: true, rank: 2, cell: actions },
  ];
  const selection = useSelection(tasks, idOf, isActionable, selected);
  return html`<div>
    <div class="buttons summary selection">
      <${SelectionButton} of=${selection} verb="Revoke" danger open=${(props) => decide({ Dialog: RevokeSelected, props })} />
    </div>
    <${Table} label="Tasks" columns=${columns} rows=${tasks} ...${selection.table} view=${view} empty=${empty} />
  </div>`;
}

const idOf = (task) => `${task.message_id ?? task.task_id} ${task.queue}`;

const Unlisted = ({ of }) => html`<p class="note" hidden=${!of}>Workers have more tasks than this list can show, so the newest are missing.</p>`;

const UnreadProgress = ({ of }) => html`<p class="faint" hidden=${!of}>The progress of some tasks could not be read. Open a task to see it.</p>`;

function FirstPage({ filters, first: { data, fault }, search, ...table }) {
  const empty = data?.partial ? `No matches among the first ${plural(data.scanned, "task")}.` : table.empty;
  return html`<div>
    <${RequestStatus} fault=${fault} data=${data} />
    <${Unlisted} of=${data?.unlisted} />
    <div>${data && html`<${TaskTable} ...${table} filters=${filters} tasks=${data.tasks} now_ms=${data.now_ms} empty=${empty} />`}</div>
    <${UnreadProgress} of=${data?.progress_unread} />
    <p class="more" hidden=${!data?.next}>
      <button onClick=${() => search(data.partial ? PAGE : 2 * PAGE)}>${data?.partial ? "Continue searching" : "Show more"}</button>
      ${data?.partial && data.tasks.length > 0 && ` Only the first ${plural(data.scanned, "task")} have been searched.`}
    </p>
  </div>`;
}

function MorePages({ filters, size, ...table }) {
  const search = useSearch("tasks", filters, size);
  const { next, isBusy, fault, at_ms, now_ms, unlisted, more, refresh } = search;
  useEffect(() => {
    window.addEventListener(CHANGED, refresh);
    return () => window.removeEventListener(CHANGED, refresh);
  }, []);
  // A task that changes its place between two requests can be on both pages.
  const tasks = [...new Map(search.rows.map((task) => [idOf(task), task])).values()];
  return html`<div>
    <${SearchSummary} search=${search} noun="task" prefix="First " />
    <${RequestStatus} fault=${fault} data=${tasks} />
    <${Unlisted} of=${unlisted} />
    <div>${(tasks.length > 0 || !next) && html`<${TaskTable} ...${table} filters=${filters} tasks=${tasks} now_ms=${now_ms} view=${`${at_ms} ${tasks.length}`} />`}</div>
    <${UnreadProgress} of=${search.progress_unread} />
    <p class="more" hidden=${!next || isBusy}><button onClick=${more}>${fault ? "Try again" : tasks.length % size ? "Continue searching" : "Show more"}</button></p>
  </div>`;
}

/** The unfinished tasks in the state `filters.state`. first: the polled first page. Its key must change with the filters. */
export function LiveTasks({ filters, first, empty }) {
  const [size, setSize] = useState(0);
  const [decision, decide] = useState(null);
  const selected = useState(null); // kept here, because "Show more" replaces the table
  const shared = { filters, empty, decide, selected };
  return html`<div class="runs">
    ${size ? html`<${MorePages} ...${shared} size=${size} />` : html`<${FirstPage} ...${shared} first=${first} search=${setSize} />`}
    ${decision && html`<${decision.Dialog} vhost=${filters.vhost} ...${decision.props} close=${() => decide(null)} />`}
  </div>`;
}
