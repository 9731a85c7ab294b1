// Workers that stopped or were lost in the last day, and what happened to their tasks.

import { html, useState } from "./vendor/preact.js";
import { hasRole, linkTo, pathOf, useLive } from "./live.js";
import { RequestStatus, Name, Time, exact, plural, span } from "./parts.js";
import { RetryFailuresDialog } from "./retry.js";
import { Vhosts, taskLink, workerLink } from "./scope.js";
import { Table } from "./tables.js";

const TASKS = 5; // maximum number of lost tasks, and of requeued tasks, listed per worker
const WORKER_LOST = "WorkerLostError: The worker was lost while it ran the task."; // as opposed to a poison task's cause

/** wanted: lowercase text to match against the worker's name and host. */
export function LostWorkers({ vhost, wanted }) {
  const [again, setAgain] = useState(null);
  const { data, fault } = useLive(pathOf(["workers", "gone"], { vhost }), 4000);
  const may = hasRole(vhost, "app");
  // A restarted worker reuses its name, so also filter by time. Lost tasks are finalized after the loss.
  const lostOf = ({ worker, at_ms }) => ({ vhost, worker, state: "lost", cause: WORKER_LOST, since: at_ms - 1000 });
  const how = (each) => html`<span class=${`word ${each.goodbye ? "plain" : "critical"}`} title=${each.reason}>
    ${each.goodbye ? "shut down" : "killed or disconnected"}
  </span>`;
  const lost = ({ queue, task, task_id }) =>
    html`<${Name} of=${task || `a task in queue ${queue}`} href=${may && task_id && taskLink(vhost, task_id)} />`;
  const tasks = (each) => html`<div class="lines">
    <span class=${each.lost ? "error" : "faint"}>
      ${[each.lost && `${plural(each.lost, "task")} lost`, each.returned && `${exact(each.returned)} requeued`].filter(Boolean).join(", ") || "none"}
    </span>
    ${each.tasks.slice(0, TASKS).map(lost)}
    ${each.lost > TASKS && may && html`<a href=${linkTo(["tasks"], lostOf(each))}>all lost tasks</a>`}
    ${each.went_back.slice(0, TASKS).map((task) => html`<div><span class="faint">requeued: </span>${lost(task)}</div>`)}
    <div class="narrow">${buttons(each)}</div>
  </div>`;
  const buttons = (each) => may && html`<span class="buttons">
    <a class="button" href=${linkTo(["tasks"], { vhost, worker: each.worker, since: each.since_ms, until: each.at_ms + 1 })}>Recent runs</a>
    ${each.tasks.some((task) => task.task_id) && html`<button onClick=${() => setAgain(lostOf(each))}>Retry lost tasks…</button>`}
  </span>`;
  const columns = [
    {
      name: "Worker",
      cell: (each) => html`<b><${Name} of=${each.worker} href=${workerLink(vhost, each.worker)} /></b><div class="narrow"><${Time} ms=${each.at_ms} /><br />${how(each)}</div>`,
    },
    { name: "Disconnected", rank: 2, cell: (each) => html`<${Time} ms=${each.at_ms} />` },
    { name: "Reason", rank: 2, cell: how },
    { name: "Tasks", wraps: true, cell: tasks },
    { name: "Uptime", number: true, rank: 3, cell: (each) => span((each.at_ms - each.since_ms) / 1000) },
    { name: "Process", rank: 3, cell: (each) => html`<${Name} of=${`${each.host}:${each.pid}`} />` },
    { name: "", number: true, rank: 2, cell: buttons },
  ];
  // Every deploy shuts down all workers, so list the lost ones first to keep them visible.
  const isBad = (each) => Number(!each.goodbye || each.lost > 0);
  const rows = (data ?? []).filter((each) => `${each.worker} ${each.host}:${each.pid}`.toLowerCase().includes(wanted));
  return html`<section>
    <div class="heading"><h2>Workers stopped or lost in the last day</h2><${Vhosts} vhost=${vhost} /></div>
    <${RequestStatus} fault=${fault} data=${data} />
    <div>${data && html`<${Table}
      label="Stopped and lost workers" columns=${columns} rows=${rows.sort((a, b) => isBad(b) - isBad(a))} id=${(each) => each.session} first=${10}
      empty=${wanted ? "No matching workers." : "No workers stopped or were lost."}
    />`}</div>
    ${again && html`<${RetryFailuresDialog} filters=${again} close=${() => setAgain(null)} />`}
  </section>`;
}
