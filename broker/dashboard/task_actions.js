// The dialogs that retry, revoke or immediately run one task.

import { html, useState } from "./vendor/preact.js";
import { LONG_MS, request, pathOf, useLive } from "./live.js";
import { Name } from "./parts.js";
import { LOST_OUTCOME, Confirm, withUnfinalized } from "./confirm.js";
import { PreviewedEffects, usePreview, withEffects } from "./retry_effects.js";
import { taskLink } from "./scope.js";

/** The Retry dialog. A failed run is retried only once unless the user confirms a warning. */
export function RetryTaskDialog({ task, vhost, close }) {
  const [wasSent] = useState(Boolean(task.again_id));
  const [force, setForce] = useState(wasSent);
  const [start_over, setStartOver] = useState(false);
  // A row of the task list does not include the checkpoint.
  const details = useLive(task.found ? null : pathOf(["tasks", task.task_id], { vhost }), 10000).data ?? task;
  const isLost = task.state === "lost" || Boolean(details.lost) || details.found?.some((each) => each.queue === "celery.lost");
  const path = pathOf(["tasks", task.task_id, "again"]);
  const preview = usePreview((signal) => request(path, { method: "POST", body: { vhost, force: true, skip_errbacks: false, dry_run: true }, signal, within: LONG_MS }));
  const work = async () => {
    // The user has confirmed the errbacks that the preview names.
    const sent = await request(path, { method: "POST", body: { vhost, force, start_over, skip_errbacks: !preview.seen } }).catch((why) => {
      if (why.status === 409 && why.message.endsWith("use force to retry it anyway")) setForce(true);
      throw why;
    });
    location.hash = taskLink(vhost, sent.task_id);
    return { text: withEffects(`The task was ${sent.already ? "already " : ""}retried with a new ID. Showing the new task.`, sent.effects) };
  };
  return html`<${Confirm} title="Retry this task?" button=${force ? "Retry anyway" : "Retry"} ready=${preview.isDone} atOnce work=${work} close=${close}>
    ${wasSent && html`<p class="warning note">This task has already been retried.</p>`}
    ${task.state === "SUCCESS" && html`<p class="warning note">This task has already succeeded.</p>`}
    ${isLost && html`<p class="warning note">${LOST_OUTCOME}</p>`}
    <${PreviewedEffects} of=${preview} />
    <p>${details.progress && !start_over
      ? "The new task resumes from the last checkpoint, with the same name and arguments."
      : `${details.found ? "The" : "Unless it has a checkpoint, the"} new task runs from the start with the same name and arguments, so any side effects are repeated.`}</p>
    ${details.progress && html`<label class="check"><input type="checkbox" checked=${start_over} onChange=${(event) => setStartOver(event.target.checked)} /> Start over</label>`}
  <//>`;
}

export const REVOKE_EFFECT =
  "A revoked task will not start, even if a worker has reserved it. If a worker is already running the task, it continues until its next checkpoint, if it has any, or until you terminate it.";

export function Revoke({ id, vhost, close }) {
  const work = async () => {
    const body = { task_ids: [id], vhost };
    const { removed, marked, workflows, unfinalized } = await request("tasks/revoke", { method: "POST", body, within: LONG_MS });
    const text = workflows?.length ? "The task had replaced itself with a workflow, which was canceled." : removed ? "The task was revoked." : marked ? "The task was revoked. If it has already started, it continues unless you terminate it." : "Nothing was revoked, because the task has finished or has not been sent yet.";
    return withUnfinalized({ text }, unfinalized);
  };
  return html`<${Confirm} title="Revoke this task?" button="Revoke" danger work=${work} close=${close}>
    <p>${REVOKE_EFFECT}</p>
  <//>`;
}

/** task: a scheduled or retrying row of the task list. */
export function RunNow({ task, vhost, close }) {
  const work = async () => {
    const body = { state: "scheduled", ids: [String(task.message_id)] };
    const { done } = await request(pathOf(["queues", vhost, task.queue, "requeue"]), { method: "POST", body });
    return { text: done ? "The task was queued for immediate delivery." : "The task is no longer scheduled." };
  };
  return html`<${Confirm} title="Run this task now?" button="Run now" atOnce work=${work} close=${close}>
    <p><b><${Name} of=${task.task} /></b> is queued immediately, instead of at its due time.</p>
  <//>`;
}
