// Task names that are paused or wait for a suitable worker, and the dialogs that pause and resume them.

import { html, useState } from "./vendor/preact.js";
import { request, hasRole, pathOf, useLive } from "./live.js";
import { Count, Entry, Name, Time, plural } from "./parts.js";
import { Confirm } from "./confirm.js";
import { nameLink } from "./scope.js";
import { Table } from "./tables.js";

/** Why a task is set aside, as a phrase that can follow "the task is". */
export const WAIT_TEXTS = {
  paused: "paused",
  resuming: "being resumed at a limited rate",
  routing: "waiting for a worker with other code",
  unregistered: "waiting for a worker that has registered it",
  arguments: "waiting for a worker that accepts its arguments",
};

export const waitLabel = (state) => (WAIT_TEXTS[state] ?? state).replace(/^./, (first) => first.toUpperCase());

/** Return how many of a queue's scheduled messages are set aside instead of waiting for a time. */
export const setAsideCount = (queue) => queue.set_aside.reduce((sum, each) => sum + each.count, 0);

/** Poll the task names of a virtual host that are paused or have calls set aside. */
export const useWaitingTasks = (vhost) => useLive(pathOf(["paused"], { vhost }), 2000).data ?? [];

export const isPaused = (waiting, task) => waiting.some((each) => each.task === task && each.state === "paused");

/** A button that pauses a task, or resumes it if it is paused. waiting: the result of `useWaitingTasks`. */
export function PauseButton({ vhost, task, waiting, decide }) {
  if (!task || !hasRole(vhost, "operator")) return null;
  const resumes = isPaused(waiting, task);
  return html`<button onClick=${() => decide({ vhost, task, resumes })}>${resumes ? "Resume…" : "Pause…"}</button>`;
}

/** Return [dialog, decide]. The dialog must be rendered outside of rows that can disappear. */
export function usePauseDialog() {
  const [chosen, decide] = useState(null);
  const Dialog = chosen?.resumes ? ResumeTask : PauseTask;
  return [chosen && html`<${Dialog} key="pause" ...${chosen} close=${() => decide(null)} />`, decide];
}

function PauseTask({ vhost, task, close }) {
  const work = async () => {
    const done = await request("tasks/pause", { method: "POST", body: { vhost, name: task, force: true } });
    return { text: `Task ${done.task} was paused.`, ...(done.note && { warnings: [done.note] }) };
  };
  return html`<${Confirm} title="Pause this task?" button="Pause task" atOnce work=${work} close=${close}>
    <p>Calls of <b><${Name} of=${task} /></b> wait in their queues until you resume it, while other tasks continue. Workers still run the calls that they have already received.</p>
  <//>`;
}

function ResumeTask({ vhost, task, close }) {
  const [rate, setRate] = useState("");
  const work = async () => {
    const done = await request("tasks/resume", { method: "POST", body: { vhost, name: task, ...(rate.trim() && { rate: rate.trim() }) } });
    return { text: `Task ${done.task} was resumed, with ${plural(done.calls, "call")} set aside.` };
  };
  return html`<${Confirm} title="Resume this task?" button="Resume task" atOnce work=${work} close=${close}>
    <p>New calls of <b><${Name} of=${task} /></b> run normally. The backlog is released immediately, unless you set a rate.</p>
    <${Entry} label="Rate per queue (optional)" placeholder="10/s" value=${rate} change=${setRate} />
  <//>`;
}

function stateCell({ state, rate, since_ms, by, fails_ms }) {
  if (state === "paused")
    return html`<span class="word warning">paused</span>${since_ms && html` since <${Time} ms=${since_ms} />`}${by && html` by <bdi>${by}</bdi>`}`;
  if (rate) return `Resuming at ${rate} per queue`;
  return html`${waitLabel(state)}${fails_ms > 0 && html`; first failure at <${Time} ms=${fails_ms} />`}`;
}

/** A table of `waiting`, which is hidden if it is empty. */
export function WaitingTasks({ vhost, waiting }) {
  const [dialog, decide] = usePauseDialog();
  const buttons = (each) => html`<div class="buttons">
    ${each.rate && hasRole(vhost, "operator") && html`<button onClick=${() => decide({ vhost, task: each.task, resumes: true })}>Change rate…</button>`}
    ${each.since_ms && html`<${PauseButton} vhost=${vhost} task=${each.task} waiting=${waiting} decide=${decide} />`}
  </div>`;
  const columns = [
    {
      name: "Task",
      wraps: true,
      cell: (each) => html`<${Name} of=${each.task} href=${nameLink(vhost, each.task)} />
        <div class="narrow"><div>${stateCell(each)}</div>${buttons(each)}</div>`,
    },
    { name: "State", rank: 2, cell: stateCell },
    { name: "Calls", number: true, cell: (each) => html`<${Count} of=${each.count} />` },
    { name: "", number: true, rank: 2, cell: buttons },
  ];
  return html`<section hidden=${!waiting.length}>
    ${waiting.length > 0 && html`<h2>Paused and waiting tasks</h2>
      <${Table} label="Paused and waiting tasks" columns=${columns} rows=${waiting} id=${(each) => `${each.state} ${each.task}`} />`}
    ${dialog}
  </section>`;
}
