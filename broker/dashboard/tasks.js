// Routing for the task pages (task by ID, task name, task list and schedule), and the task detail page.

import { html, useState } from "./vendor/preact.js";
import { hasRole, linkTo, pathOf, useRoute, useLive, vhostIn } from "./live.js";
import { Facts, RequestStatus, Heading, Name, Time } from "./parts.js";
import { DISMISS_LOST, MessageActionDialog } from "./confirm.js";
import { labelOf } from "./labels.js";
import { Checkpoint, Result } from "./results.js";
import { RetryWorkflowDialog } from "./retry.js";
import { Stack, TerminateTask } from "./running.js";
import { Schedule } from "./schedule.js";
import { StatsOnlyNotice, Vhosts, nameLink, spanIn, taskLink } from "./scope.js";
import { Stages, intervalFor, useStages } from "./stages.js";
import { Timeline, titleOf, useTimeline } from "./timeline.js";
import { RetryTaskDialog, Revoke } from "./task_actions.js";
import { TaskList } from "./task_list.js";
import { TaskName } from "./task_name.js";
import { CancelWorkflow, WorkflowProgress, useWorkflowStatus } from "./workflow_status.js";

export function Tasks() {
  const { query } = useRoute();
  const [id, name, vhost] = [query.get("id")?.trim(), query.get("name"), vhostIn(query)];
  if (id) return html`<${OneTask} key=${`${vhost} ${id}`} id=${id} vhost=${vhost} />`;
  if (name) return html`<${TaskName} key=${`${vhost} ${name}`} name=${name} vhost=${vhost} since=${spanIn(query)} />`;
  return html`<${TaskList} />`;
}

export function Scheduled() {
  const vhost = vhostIn(useRoute().query);
  return html`
    <${Heading} title="Schedule"><${Vhosts} vhost=${vhost} /><//>
    ${hasRole(vhost, "app")
      ? html`<${Schedule} key=${vhost} vhost=${vhost} />`
      : html`<p class="empty">Viewing the schedule requires the app role. The Queues page shows scheduled message counts.</p>`}
  `;
}

// --- Task detail -----------------------------------------------------------------------------

const ENDED = ["SUCCESS", "FAILURE", "REVOKED", "REJECTED", "IGNORED", "LOST"];
// A running task is STARTED or has a custom state.
const NOT_RUNNING = ["SCHEDULED", "QUEUED", "CHECKED_OUT", "RETRY", "CRASHED", "INTERRUPTED", "HOLD", "MERGED", "DEAD", "UNKNOWN"];

/** Return whether an ID has ended without being sent, like a group, a later step of a chain or a chord's callback. */
const isUnsent = ({ is_workflow, result, runs: [last] = [] }) => is_workflow || Boolean(result?.raftmq_unsent) || (last?.error === "ChordError" && !last.sent_ms);

/** The detail page of a task or group. */
function OneTask({ id, vhost }) {
  const [decision, setDecision] = useState(null);
  const may = hasRole(vhost, "app");
  const stages = useStages(vhost, may ? id : null);
  // Wait for the workflow, because a task can have succeeded although its workflow has failed.
  const [isReady, every] = [stages.data || stages.fault, intervalFor(stages.data)];
  const { data } = useLive(isReady ? pathOf(["tasks", id], { vhost }) : null, every);
  const timeline = useTimeline(vhost, isReady ? id : null, every);
  const status = useWorkflowStatus(vhost, stages.data?.stages.length ? id : null, every).data;
  const isCanceled = stages.data?.is_canceled; // the status is also `canceled` if just one step was revoked
  const name = data?.task || data?.result?.name;
  const lostMessages = data?.found.filter((each) => each.queue === "celery.lost") ?? [];
  const isKept = lostMessages.length > 0 || data?.found.some((each) => each.queue === "celery.failed");
  const ended = ENDED.includes(data?.state) || (data?.state === "DEAD" && isKept);
  const isRunning = data?.found.length > 0 && !ended && !NOT_RUNNING.includes(data.state);
  const wantsStack = useRoute().query.has("stack");
  const close = () => setDecision(null);
  const result = data?.result && !data.result.traceback && !data.result.raftmq_unsent && html`<${Result} result=${data.result} ended=${ended} />`;
  // A return value can be long, so it comes after the workflow, whereas errors and progress come first.
  const hasSucceeded = data?.state === "SUCCESS";
  const resultCard = html`<section class="card result">${hasSucceeded && result}</section>`;
  const workflow = html`<${Stages} asked=${stages} vhost=${vhost} now=${timeline.data?.now_ms ?? Date.now()} retry=${() => setDecision("workflow")}>
    ${status && status.total !== 1 && html`<${WorkflowProgress} of=${status} cancel=${!isCanceled && (() => setDecision("cancel"))} />`}
  <//>`;
  return html`
    <${Heading} title=${name || titleOf(timeline.data ?? {})}>
      <div class="buttons summary">
        <code class="faint id">${id}</code>
        <${Vhosts} vhost=${vhost} />
        ${name && html`<a key="name" class="button" href=${nameLink(vhost, name)}>All runs of this task</a>`}
        ${ended && !isUnsent(data) && !isCanceled && html`<button key="again" onClick=${() => setDecision("again")}>${hasSucceeded ? "Run again…" : "Retry…"}</button>`}
        ${may && lostMessages.length > 0 && html`<button key="dismiss" class="danger" onClick=${() => setDecision("dismiss")}>Dismiss…</button>`}
        ${data?.found.length > 0 && !ended && !data.revoked_in_flight && html`<button key="revoke" class="danger" onClick=${() => setDecision("revoke")}>Revoke…</button>`}
        ${may && isRunning && html`<button key="terminate" class="danger" onClick=${() => setDecision("terminate")}>Terminate…</button>`}
      </div>
    <//>
    ${may
      ? html`<${Timeline} asked=${timeline} vhost=${vhost} id=${id} workflow=${workflow} result=${resultCard} noted=${stages.data?.stages.length ? stages.data.gaps : []} stack=${isRunning && html`<${Stack} vhost=${vhost} id=${id} isWanted=${wantsStack} />`}>
          <p class="note" hidden=${!data?.again_id}>This task was retried as <a href=${taskLink(vhost, data?.again_id)}>a new task</a>.</p>
          <div class="checkpoint">${data?.progress && !data.is_workflow && html`<${Checkpoint} of=${data.progress} />`}</div>
          <div class="result">${!hasSucceeded && result}</div>
        <//>`
      : html`<${StatsOnlyNotice} />`}
    ${decision === "again" && html`<${RetryTaskDialog} task=${data} vhost=${vhost} close=${close} />`}
    ${decision === "dismiss" && html`<${MessageActionDialog}
      queue=${{ vhost, name: "celery.lost" }} state="ready" filter=${{}} ids=${lostMessages.map((each) => String(each.id))} change=${DISMISS_LOST} close=${close}
    />`}
    ${decision === "workflow" && html`<${RetryWorkflowDialog} id=${id} vhost=${vhost} close=${close} />`}
    ${decision === "cancel" && html`<${CancelWorkflow} id=${status?.id ?? id} vhost=${vhost} close=${close} />`}
    ${decision === "terminate" && html`<${TerminateTask} id=${id} vhost=${vhost} close=${close} />`}
    ${decision === "revoke" && html`<${Revoke} id=${id} vhost=${vhost} close=${close} />`}
  `;
}

/** The stored result of a task, shown on its message's page. asked: the result of `useLive`. */
export function StoredResult({ asked: { data, fault } }) {
  if (!data) return html`<div><${RequestStatus} fault=${fault} /></div>`;
  const { result, worker } = data;
  if (!result) return html`<div hidden></div>`;
  return html`<div><section class="card">
    <${Facts}
      of=${[
        ["Task state", labelOf(result.status)],
        ["Worker", worker && html`<${Name} of=${worker} href=${linkTo(["workers"], { filter: worker })} />`],
        ["Finished", result.date_done && html`<${Time} ms=${Date.parse(result.date_done)} />`],
        ["Retries", result.retries],
      ]}
    />
    <${Result} result=${result} ended=${ENDED.includes(result.status)} />
  </section></div>`;
}
