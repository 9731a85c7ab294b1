// The page of one worker, and the dialogs that change its queues and pool or shut it down.

import { html, useState } from "./vendor/preact.js";
import { request, hasRole, linkTo, pathOf, useLive } from "./live.js";
import { Entry, Facts, Heading, Name, RequestStatus, bytes, exact, span } from "./parts.js";
import { Confirm } from "./confirm.js";
import { Runs } from "./history.js";
import { ProgressBar } from "./results.js";
import { sentence } from "./running.js";
import { nameLink, taskLink } from "./scope.js";
import { Table } from "./tables.js";

const EVERY_MS = 4000; // each poll is a request to the worker, which costs two replicated writes

/** The dialog for each change: [title, button, explanation]. */
const CHANGES = {
  "stop-queue": ["Stop consuming this queue?", "Stop consuming", "The worker still runs the tasks that it has already received. Other workers are not affected."],
  "resume-queue": ["Resume consuming this queue?", "Resume", "The worker receives tasks from the queue again."],
  resize: ["Resize the pool?", "Resize", "Only idle slots can be removed. The new size lasts until the worker restarts."],
  shutdown: [
    "Shut down this worker?",
    "Shut down",
    "Running tasks finish first, and resumable tasks are requeued at their next checkpoint. The dashboard cannot start the worker again, but its process manager may.",
  ],
};

/** session: selects one of several workers with this name. */
export function Worker({ vhost, name, session }) {
  const [change, setChange] = useState(null);
  const { data, fault } = useLive(pathOf(["workers", name], { vhost, session }), EVERY_MS);
  const hasLeft = fault?.status === 404 && !fault.isUnsupportedByNode;
  const worker = hasLeft || fault?.status === 409 ? null : data;
  const details = worker?.details;
  const may = hasRole(vhost, "app") && details && !details.cannot_control && worker.state === "connected";
  const list = html`<a href=${linkTo(["workers"], { vhost, filter: name })}>connected and former workers with this name</a>`;
  return html`
    <${Heading} title=${name}>
      ${may && html`<div class="buttons">
        ${!details.cannot_resize && html`<button onClick=${() => setChange({ verb: "resize" })}>Resize pool…</button>`}
        <button class="danger" onClick=${() => setChange({ verb: "shutdown" })}>Shut down…</button>
      </div>`}
    <//>
    ${hasLeft || fault?.status === 409
      ? html`<p class="note">${hasLeft ? "This worker is not connected." : sentence(fault.message)} See the ${list}.</p>`
      : html`<${RequestStatus} fault=${fault} data=${data} />`}
    ${worker && html`<${Summary} worker=${worker} /><${Running} vhost=${vhost} worker=${worker} />`}
    ${details && html`<${Queues} vhost=${vhost} queues=${details.queues} change=${may && setChange} />`}
    ${hasRole(vhost, "app") && html`<section>
      <h2>Recent runs</h2>
      <${Runs} key=${hasLeft} filters=${{ vhost, worker: name }} rows=${10} empty="No runs of this worker are in the history." />
    </section>`}
    ${details && html`<details>
      <summary>Registered tasks (${exact(details.registered_count)})</summary>
      <${Table}
        label="Registered tasks" rows=${details.registered} id=${(task) => task} empty="No registered tasks."
        columns=${[{ name: "Task", wraps: true, cell: (task) => html`<${Name} isTask of=${task} href=${nameLink(vhost, task)} />` }]}
      />
    </details>`}
    ${change && html`<${Change} vhost=${vhost} worker=${data} session=${session} ...${change} close=${() => setChange(null)} />`}
  `;
}

function Summary({ worker }) {
  const { state, details } = worker;
  const limitation = worker.note || details?.cannot_control || details?.cannot_resize;
  return html`<section class="card" aria-label="Summary">
      <${Facts} of=${[
        ["State", html`<span class="word ${state === "connected" ? "good" : "warning"}">${state}</span>`],
        ["Pool", worker.pool],
        ["Busy", `${exact(worker.running)} of ${exact(worker.concurrency)}`],
        ["Reserved", exact(worker.reserved)],
        ["Prefetch limit", worker.prefetch === 0 ? "none" : worker.prefetch],
        ["Memory", details?.memory_bytes && bytes(details.memory_bytes)],
        ["Pool memory", details?.pool_memory_bytes && bytes(details.pool_memory_bytes)],
        ["Process", html`<${Name} of=${`${worker.host}:${worker.pid}`} />`],
        ["Session", worker.session],
        ...Object.entries(details?.versions ?? {}),
      ]} />
    </section>
    <p class="note" hidden=${!limitation}>${limitation && sentence(limitation)}</p>
    <p class="warning note" hidden=${!details?.pending.length}>Once no task is blocking it, the worker will ${details?.pending.join(", then ")}.</p>`;
}

function Running({ vhost, worker: { worker, tasks, running } }) {
  const progressOf = ({ done = null, total }) =>
    done !== null && (total ? html`<${ProgressBar} done=${done} total=${total} />` : html`<p>${exact(done)} done</p>`);
  const columns = [
    { name: "Task", wraps: true, cell: (each) => html`<${Name} of=${each.task} href=${taskLink(vhost, each.task_id)} />${progressOf(each.progress ?? {})}` },
    { name: "Running for", number: true, cell: (each) => span(each.ran_s) },
  ];
  return html`<section>
    <h2>Running tasks</h2>
    <${Table} label="Running tasks" columns=${columns} rows=${tasks} first=${10} id=${(each) => each.task_id} empty="No running tasks." />
    ${running > tasks.length && html`<p class="more"><a href=${linkTo(["tasks"], { vhost, worker, state: "running" })}>Show all ${exact(running)}</a></p>`}
  </section>`;
}

function Queues({ vhost, queues, change }) {
  const columns = [
    { name: "Queue", wraps: true, cell: ({ name }) => html`<${Name} of=${name} href=${linkTo(["queues", vhost, name])} />` },
    { name: "State", cell: ({ consuming }) => html`<span class="word ${consuming ? "good" : "warning"}">${consuming ? "consuming" : "stopped"}</span>` },
    change && {
      name: "Actions",
      number: true,
      cell: ({ name, consuming }) =>
        html`<button onClick=${() => change({ verb: consuming ? "stop-queue" : "resume-queue", queue: name })}>${consuming ? "Stop" : "Resume"}…</button>`,
    },
  ].filter(Boolean);
  return html`<section>
    <h2>Queues</h2>
    <${Table} label="Queues" columns=${columns} rows=${queues} first=${20} id=${(each) => each.name} empty="No queues." />
  </section>`;
}

function Change({ vhost, worker, session, verb, queue, close }) {
  const [size, setSize] = useState(String(worker.concurrency));
  const [title, button, explanation] = CHANGES[verb];
  const work = async () => {
    const body = { vhost, session: session ? Number(session) : undefined, queue, concurrency: verb === "resize" ? Number(size) : undefined };
    const { text } = await request(pathOf(["workers", worker.worker, verb]), { method: "POST", body });
    return { text: sentence(text) };
  };
  return html`<${Confirm} title=${title} button=${button} danger=${verb === "shutdown"} atOnce work=${work} close=${close}>
    <p><b><${Name} of=${queue ?? worker.worker} /></b></p>
    <p>${explanation}</p>
    ${verb === "resize" && html`<${Entry} label="Concurrency" type="number" min="1" required value=${size} change=${setSize} />`}
  <//>`;
}
