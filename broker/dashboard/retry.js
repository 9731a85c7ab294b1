// Retries of failed runs: the buttons, the dialog with its dry run, and the outcomes.

import { html, useState } from "./vendor/preact.js";
import { LONG_MS, request, pathOf } from "./live.js";
import { Dialog, ErrorText, Name, Time, exact, plural } from "./parts.js";
import { Confirm, LOST_OUTCOME } from "./confirm.js";
import { StateBadge } from "./icons.js";
import { IncludeErrbacks, RetryEffects, sumCounts, sumEffects, usePreview, withEffects } from "./retry_effects.js";
import { HistoryGap, taskLink, useHistoryGap } from "./scope.js";

const LISTED = 5; // maximum number of causes listed in the dialog
const SKIP_REASONS = {
  already: "already retried or run again",
  succeeded: "that later succeeded",
  not_kept: "whose arguments were not kept (keep_arguments=False)",
  without_message: "with no stored message (too large, or the callback of a failed chord, whose failed parts can be retried instead)",
  dismissed: "dismissed",
  canceled: "whose workflow was canceled",
  without_queue: "whose queue no longer exists",
  unverified: "that may have succeeded since, because later runs have been deleted from the history",
};

export const RETRY_EFFECT =
  "Each task gets a new ID and the same arguments. It runs from the start, unless it is resumable and has a checkpoint. Fix the error before retrying.";

export const lostNote = (count) => count > 0 && html`<p class="warning note">Lost with a process or worker: ${exact(count)}. ${LOST_OUTCOME}</p>`;

export const countOf = (causes) => causes.reduce((sum, each) => sum + each.count, 0);

/** Count the runs that may still need a retry. Folded causes report no retries. */
export const retryCountOf = (causes) =>
  causes.reduce((sum, { count, retries, chord_bodies = 0 }) => sum + (retries ? retries.not_retried + retries.unchecked - chord_bodies : count), 0);

/** Return a cause for display, without the job number that Celery appends when a process dies. */
export const causeText = ({ cause }) => cause.replace(/ Job: #\.$/, "");

/** The state whose badge each outcome of a retry has, and its label. */
const OUTCOMES = {
  succeeded: ["succeeded", "succeeded"],
  pending: ["running", "pending"],
  failed_again: ["failed", "failed again"],
  dropped: ["revoked", "dropped"],
  not_retried: ["revoked", "not retried"],
  unchecked: ["revoked", "not checked"],
};

/** Badges for the latest outcomes of these causes' tasks, unless none is known to have been retried. */
export function RetryOutcomes({ causes, checkAll }) {
  const sum = (field) => causes.reduce((total, each) => total + ((each.tasks ?? each.retries)?.[field] ?? 0), 0);
  const fields = Object.keys(OUTCOMES).filter(sum);
  const isShown = fields.some((field) => field !== "not_retried" && (checkAll || field !== "unchecked"));
  const tasks = fields.reduce((total, field) => total + sum(field), 0);
  return html`<span class="outcomes" hidden=${!isShown}>
    ${isShown && tasks < countOf(causes) && !sum("unchecked") && html`<span key="tasks" class="faint">${plural(tasks, "task")}:</span>`}
    ${isShown && fields.map((field) => html`<${StateBadge} key=${field} of=${OUTCOMES[field][0]}>${exact(sum(field))} ${OUTCOMES[field][1]}<//>`)}
    ${checkAll && sum("unchecked") > 0 && html`<button key="all" onClick=${checkAll}>Check all</button>`}
  </span>`;
}

/**
 * causes: the causes matching `filters`, most frequent first. decide(filters): optional; opens `RetryFailuresDialog`.
 * main: highlights the next step. That is a retry only for lost tasks, because an error needs a fix first.
 */
export function FailureButtons({ causes, filters, decide, main, children }) {
  if (!causes?.length) return html`<span class="buttons"></span>`;
  const [example, count] = [causes.find((each) => !each.resolved) ?? causes[0], retryCountOf(causes)];
  const isRetryNext = filters.state === "lost" && !causes.some((each) => each.retries?.failed_again);
  return html`<span class="buttons">
    <a class=${main && !isRetryNext ? "button main" : "button"} href=${taskLink(filters.vhost, example.example_id)}>${example.chord_bodies ? "View chord" : "View example"}</a>
    ${decide && count > 0 && html`<button class=${main && isRetryNext ? "main" : ""} onClick=${() => decide(filters)}>Retry ${exact(count)}…</button>`}
    ${children}
  </span>`;
}

const given = (fields) => Object.fromEntries(Object.entries(fields).filter(([, value]) => value !== "" && value != null));

const retry = (body, signal) => request("history/again", { method: "POST", body, signal, within: LONG_MS });

/** Count the tasks to retry, and pin the time range so that later failures are not retried unseen. */
async function dryRun(filters, signal) {
  const causes = await request(pathOf(["history", "failures"], filters), { signal, within: LONG_MS });
  if (!causes.length) return { causes, sent: 0 };
  const first = causes.reduce((ms, each) => Math.min(ms, each.first_ms), Infinity);
  const last = causes.reduce((ms, each) => Math.max(ms, each.last_ms), 0);
  const body = { ...given(filters), since: String(first), until: String(last + 1) };
  return { ...(await retry({ ...body, dry_run: true }, signal)), causes, first, last, body };
}

/**
 * Confirms a bulk retry. Tasks whose errbacks ran are left out unless the user includes them.
 * seen: a dry run, and the `body` that repeats it. children: what has failed.
 */
function BulkRetry({ preview: { seen, fault }, noun, nothing, gap, isWorkflow, close, children }) {
  const [isIncluded, setIncluded] = useState(false);
  const skipped = { ...seen, without_message: seen?.without_message - seen?.not_kept };
  const leftOut = html`<div>${Object.entries(SKIP_REASONS).map(([field, why]) => skipped[field] > 0 && html`<p key=${field}>
    Skipped: ${exact(skipped[field])} ${why}.
  </p>`)}<${HistoryGap} gap=${gap} /></div>`;
  const [held, effects] = [seen?.skipped_errbacks ?? 0, sumEffects([seen?.effects, seen?.skipped_effects])];
  const waiting = seen?.awaiting_worker ?? [];
  const isBlocked = isWorkflow && effects.warnings.length + waiting.length > 0;
  const notes = html`${isBlocked && html`<p><b>A retry cannot complete this workflow.</b></p>`}<${RetryEffects} of=${effects} />
    ${waiting.map((queue) => html`<p key=${queue}>A lost task first needs a worker for queue <${Name} of=${queue} />.</p>`)}`;
  if (!seen?.sent && !held)
    return html`<${Dialog} title="Retry" close=${close}>
      ${fault ? html`<p class="fault">${fault.message}</p>` : seen ? html`<p>There is nothing to retry.${nothing}</p>` : html`<progress aria-label="Counting"></progress><p>Counting…</p>`}
      ${leftOut}${notes}
      <div class="buttons"><button onClick=${close}>Close</button></div>
    <//>`;
  const count = seen.sent + (isIncluded ? held : 0);
  const lost = seen.lost + (isIncluded ? seen.skipped_lost : 0);
  const work = async () => {
    const reply = await retry({ ...seen.body, skip_errbacks: !isIncluded });
    const names = Object.keys(reply.skipped_effects.errbacks).join(", ") || "unknown";
    const rest = reply.skipped_errbacks ? ` Skipped because of errbacks (${names}): ${exact(reply.skipped_errbacks)}.` : "";
    return { text: withEffects(`${plural(reply.sent, noun)} ${reply.sent === 1 ? "was" : "were"} retried.${rest}`, reply.effects) };
  };
  return html`<${Confirm} title=${`Retry ${plural(count || held, noun)}?`} button=${count ? `Retry ${exact(count)}` : "Retry"} ready=${count > 0} atOnce work=${work} close=${close}>
    ${children}${leftOut}
    ${lostNote(lost)}
    ${notes}
    ${held > 0 && html`<${IncludeErrbacks}
      what=${plural(held, noun)} effects=${effects} value=${isIncluded} change=${setIncluded}
      purpose=${isWorkflow && !isBlocked && " to complete the workflow"}
    />`}
    <p>${isWorkflow && "Finished steps do not run again. "}${RETRY_EFFECT}</p>
  <//>`;
}

export function RetryFailuresDialog({ filters, close }) {
  const preview = usePreview((signal) => dryRun(filters, signal));
  const gap = useHistoryGap({ ...filters, state: filters.state || "failed" });
  const { seen } = preview;
  const causes = seen?.causes.filter((each) => retryCountOf([each])) ?? [];
  const nothing = filters.state === "lost" && !seen?.causes.length && " A lost task can be retried once a worker on its queue has finalized it.";
  return html`<${BulkRetry} preview=${preview} noun="task" nothing=${nothing} gap=${gap} close=${close}>
    <p>These runs failed between <${Time} ms=${seen?.first} /> and <${Time} ms=${seen?.last} />:</p>
    <ul>
      ${causes.slice(0, LISTED).map((each) => html`<li key=${`${each.task} ${each.cause}`}>
        ${exact(retryCountOf([each]))} × <b><bdi>${each.task}</bdi></b> with <${ErrorText} of=${causeText(each)} />
      </li>`)}
      ${causes.length > LISTED && html`<li key="more">${exact(retryCountOf(causes.slice(LISTED)))} with other causes</li>`}
    </ul>
  <//>`;
}

/** Retries the failed steps of a workflow. id: any of its tasks or groups. */
export function RetryWorkflowDialog({ vhost, id, close }) {
  const preview = usePreview(async (signal) => {
    const seen = await retry({ vhost, workflow: id, dry_run: true }, signal);
    return { ...seen, body: { vhost, workflow: id, until: String(seen.until_ms) } };
  });
  const names = Object.entries(sumCounts([preview.seen?.names, preview.seen?.skipped_names]));
  return html`<${BulkRetry} preview=${preview} noun="failed step" gap=${preview.seen?.gap} isWorkflow close=${close}>
    <ul>
      ${names.slice(0, LISTED).map(([name, count]) => html`<li key=${name}>${exact(count)} × <b><${Name} of=${name} isTask /></b></li>`)}
      ${names.length > LISTED && html`<li>${plural(names.length - LISTED, "other task name")}</li>`}
    </ul>
  <//>`;
}
