// The progress of a whole workflow, and the dialog that cancels it.

import { html } from "./vendor/preact.js";
import { LONG_MS, pathOf, request, useLive } from "./live.js";
import { Name, exact, plural } from "./parts.js";
import { Confirm, withUnfinalized } from "./confirm.js";
import { StateBadge } from "./icons.js";
import { usePreview } from "./retry_effects.js";

const LISTED = 5; // maximum number of task names of each kind in the dialog

/** Poll the status of the whole workflow that a task or group belongs to, unless `id` is null. */
export const useWorkflowStatus = (vhost, id, every) => useLive(id && pathOf(["tasks", id, "status"], { vhost, workflow: true }), every);

/** of: a workflow's status. cancel: opens the dialog, unless the workflow has been canceled. */
export function WorkflowProgress({ of: { state, done, total, is_finished }, cancel }) {
  return html`<div class="workflow-progress">
    <${StateBadge} of=${state}>${state.replace("_", " ")}<//>
    <progress aria-label="Workflow progress" max=${total || 1} value=${total ? done : 0}></progress>
    <span>${total === null ? plural(done, "step") : `${exact(done)} of ${plural(total, "step")}`} done</span>
    ${!is_finished && cancel && html`<button class="danger" onClick=${cancel}>Cancel workflow…</button>`}
  </div>`;
}

function Steps({ of, state }) {
  const counts = Object.entries(of);
  return html`
    ${counts.slice(0, LISTED).map(([name, count]) => html`<li key=${name}>${exact(count)} × <b><${Name} of=${name} isTask /></b>, ${state}</li>`)}
    ${counts.length > LISTED && html`<li>${plural(counts.length - LISTED, "other task name")}, ${state}</li>`}
  `;
}

/** id: any step of the workflow. The confirmation applies to the workflow that the dry run has found. */
export function CancelWorkflow({ id, vhost, close }) {
  const revoke = (id, dry_run, signal) => request("tasks/revoke", { method: "POST", body: { vhost, task_ids: [id], workflow: true, dry_run }, signal, within: LONG_MS });
  const { isDone, seen, fault } = usePreview((signal) => revoke(id, true, signal));
  const shown = seen?.workflows[0];
  const work = async () => {
    const { workflows, warnings, unconfirmed, unfinalized } = await revoke(shown.id, false);
    if (unconfirmed.length) throw new Error(warnings.join(" ")); // the dialog stays open for another attempt
    const text = workflows.length ? "The workflow was canceled." : "Nothing was canceled, because the workflow has finished.";
    const others = workflows[0]?.others.length;
    const notes = [...warnings, ...(others ? [`Its steps have sent ${plural(others, "other workflow")}, which this does not cancel.`] : [])];
    return notes.length ? { text, warnings: notes } : withUnfinalized({ text }, unfinalized);
  };
  return html`<${Confirm} title="Cancel this workflow?" button="Cancel workflow" back="Keep it" danger atOnce ready=${Boolean(shown)} work=${work} close=${close}>
    <div aria-live="polite">
      ${!isDone && html`<p class="faint">Finding its steps…</p>`}
      ${fault && html`<p class="fault" role="alert">${fault.message}</p>`}
      ${seen && !shown && html`<p>The workflow has finished, so there is nothing to cancel.</p>`}
      ${shown && html`<p><code class="id">${shown.id}</code></p>
        <ul><${Steps} of=${shown.waiting} state="waiting" /><${Steps} of=${shown.running} state="running" /></ul>
        <p>No further step starts, and no errback runs. Running steps finish. A canceled workflow cannot be retried.</p>`}
      ${seen?.warnings.map((text) => html`<p key=${text} class="warning note">${text}</p>`)}
    </div>
  <//>`;
}
