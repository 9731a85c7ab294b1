// One task by its id, with its state, worker and result; and the scheduled tasks of all queues.

import { html, useState } from "./vendor/preact.js";
import { ask, clusterClock, linkTo, hasRole, pathOf, useHere, useLive, vhostIn } from "./live.js";
import { Facts, Fault, Heading, Name, Time, ago, exact } from "./parts.js";
import { Result, argumentsOf } from "./results.js";
import { History } from "./history.js";
import { NumbersOnly, Vhosts, spanIn } from "./scope.js";
import { TaskName } from "./task_name.js";
import { Table } from "./tables.js";
import { Confirm } from "./decide.js";

export function Tasks() {
  const { query } = useHere();
  const [id, name, vhost] = [query.get("id")?.trim(), query.get("name"), vhostIn(query)];
  if (id) return html`<${OneTask} key=${`${vhost} ${id}`} id=${id} vhost=${vhost} />`;
  if (name) return html`<${TaskName} key=${`${vhost} ${name}`} name=${name} vhost=${vhost} since=${spanIn(query)} />`;
  return html`<${History} />`;
}

function OneTask({ id, vhost }) {
  return html`
    <${Heading} title="Task"><code>${id}</code><${Vhosts} vhost=${vhost} /><//>
    ${hasRole(vhost, "app") ? html`<${Task} id=${id} vhost=${vhost} />` : html`<${NumbersOnly} />`}
  `;
}

export function Scheduled() {
  const vhost = vhostIn(useHere().query);
  const { data, fault } = useLive(pathOf(["scheduled"], { vhost, limit: 100 }), 5000);
  const columns = [
    { name: `Due${clusterClock()}`, cell: (m) => html`<${Time} ms=${m.due_ms} />` },
    {
      name: "Task",
      cell: (m) => html`<${Name} of=${m.task || `message ${m.id}`} href=${linkTo(["queues", vhost, m.queue, String(m.id)])} />`,
    },
    { name: "Queue", cell: (m) => html`<${Name} of=${m.queue} href=${linkTo(["queues", vhost, m.queue])} />`, rank: 2 },
    { name: "Task id", cell: (m) => html`<code class="faint">${m.task_id}</code>`, rank: 3 },
  ];
  return html`
    <${Heading} title="Schedule"><${Vhosts} vhost=${vhost} /><//>
    <h2>Scheduled tasks, the next first</h2>
    <${Fault} fault=${fault} data=${data} />
    ${data && html`<${Table}
      label="Scheduled tasks" columns=${columns} rows=${data.messages} id=${(m) => `${m.queue} ${m.id}`}
      empty="There are no scheduled tasks."
    />`}
    ${data?.next && html`<p class="more">These are the next ${exact(data.messages.length)} tasks. The page of a queue shows all of its scheduled tasks.</p>`}
  `;
}

// --- one task --------------------------------------------------------------------------------

const STATES = {
  QUEUED: ["plain", "waits for a worker"],
  SCHEDULED: ["plain", "is scheduled"],
  CHECKED_OUT: ["good", "is held by a worker"],
  STARTED: ["good", "runs"],
  SUCCESS: ["good", "succeeded"],
  FAILURE: ["critical", "failed"],
  DEAD: ["critical", "is dead, and stays in its queue"],
  LOST: ["critical", "was lost with its worker"],
  RETRY: ["warning", "failed, and will be retried"],
  REVOKED: ["warning", "was revoked"],
};
const ENDED = ["SUCCESS", "FAILURE", "REVOKED", "REJECTED", "IGNORED", "LOST"];

/** The state of a task, its result and traceback. beside: its data, if the page of its message has them. */
export function Task({ id, vhost, beside }) {
  const [decision, setDecision] = useState(null);
  const asked = useLive(beside ? null : pathOf(["tasks", id], { vhost }));
  const { data, fault } = beside ?? asked;
  if (!data) return html`<div><${Fault} fault=${fault} /></div>`;
  const { result } = data;
  const state = data.state ?? "UNKNOWN";
  if (beside && !result) return html`<div hidden></div>`;
  const [colour, words] = STATES[state] ?? ["plain", state === "UNKNOWN" ? "is not known here" : state.toLowerCase()];
  const may = hasRole(vhost, "app");
  return html`<div>
    <section class="card">
      <div class="heading">
        <h2><${Name} of=${result?.name ?? "This task"} /> <span class=${`word ${colour}`}>${words}</span></h2>
        ${may && !beside && ENDED.includes(state) && html`<button class="main" onClick=${() => setDecision("again")}>Run again…</button>`}
        ${may && !beside && data.found.length > 0 && html`<button class="danger" onClick=${() => setDecision("revoke")}>Revoke…</button>`}
      </div>
      <${Facts}
        of=${[
          ["Worker", data.worker && html`<a href=${linkTo(["workers"], { filter: data.worker })}><bdi>${data.worker}</bdi></a>`],
          ["Has it for", data.since_ms && ago(data.since_ms)],
          ["Due", data.due_ms && html`<${Time} ms=${data.due_ms} />${clusterClock()}`],
          ["Ended", result?.date_done && html`<${Time} ms=${Date.parse(result.date_done)} />`],
          ["Retries", result?.retries],
          ...(beside ? [] : data.found.map((place) => [
            "Message",
            html`<a href=${linkTo(["queues", vhost, place.queue, String(place.id)])}>in queue <bdi>${place.queue}</bdi></a>`,
          ])),
        ]}
      />
      ${result?.args && !beside && html`<h2>Arguments</h2><pre>${argumentsOf(result)}</pre>`}
      ${result && html`<${Result} result=${result} ended=${ENDED.includes(state)} />`}
      ${state === "UNKNOWN" && html`<p class="faint">
        There is neither a message nor a result of this task. It may have ended long ago, its application may not
        store results here, or it was sent to another virtual host.
      </p>`}
    </section>
    ${decision === "again" && html`<${Again} task=${data} vhost=${vhost} close=${() => setDecision(null)} />`}
    ${decision === "revoke" && html`<${Revoke} id=${id} vhost=${vhost} close=${() => setDecision(null)} />`}
  </div>`;
}

/** Why a task would run once more than anybody wants; "" if it would not. */
function doubtOf({ again_id, found, runs = [], state }) {
  if (again_id) return "It was sent again before.";
  if (found.length) return "Its message is still in a queue. If you send that back too, the task runs twice.";
  return state === "SUCCESS" && runs.some((run) => run.can_run_again) ? "It has succeeded since it failed." : "";
}

function Again({ task, vhost, close }) {
  const [doubt] = useState(() => doubtOf(task));
  const work = async () => {
    const body = doubt ? { vhost, force: true } : { vhost };
    const sent = await ask(pathOf(["tasks", task.task_id, "again"]), { method: "POST", body });
    location.hash = linkTo(["tasks"], { id: sent.task_id, vhost });
    return { text: `The task was ${sent.already ? "already " : ""}sent again, with a new id. This is its page.` };
  };
  return html`<${Confirm} title="Run this task again?" button="Run again" atOnce work=${work} close=${close}>
    ${doubt && html`<p class="warning note">${doubt}</p>`}
    <p>The new task has the same name and arguments, and repeats everything that this task has done.</p>
  <//>`;
}

function Revoke({ id, vhost, close }) {
  const work = async () => {
    const body = { task_ids: [id], vhost };
    const { removed, marked } = await ask("tasks/revoke", { method: "POST", body });
    const text = removed ? "The task was revoked." : marked ? "A worker has the task. It will not be delivered again." : "The task had already ended.";
    return { text };
  };
  return html`<${Confirm} title="Revoke this task?" button="Revoke" danger work=${work} close=${close}>
    <p>This removes its message. A worker that already runs the task finishes it.</p>
  <//>`;
}
