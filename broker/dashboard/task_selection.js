// Selecting rows of the task list, and the dialogs that retry or revoke their tasks.

import { html, useState } from "./vendor/preact.js";
import { LONG_MS, pathOf, request } from "./live.js";
import { Name, exact, plural } from "./parts.js";
import { Confirm, withUnfinalized } from "./confirm.js";
import { RETRY_EFFECT, lostNote } from "./retry.js";
import { IncludeErrbacks, PreviewedEffects, sumEffects, usePreview, withEffects } from "./retry_effects.js";
import { REVOKE_EFFECT } from "./task_actions.js";

const LISTED = 5; // maximum number of task names in a dialog
const REVOKE_BATCH = 100;

/**
 * Track the selected rows of a `Table` in a pair from `useState`. A change of `view` clears the selection.
 * Returns {table: its props, tasks: one row for each selected task that is still listed, clear}.
 */
export function useSelection(rows, id, canChoose, [state, setState], view) {
  const picked = state && state.view === view ? rows.filter((row) => canChoose(row) && state.keys.has(id(row))) : [];
  const chosen = rows.some(canChoose) ? new Set(picked.map(id)) : undefined;
  return {
    table: { id, canChoose, chosen, choose: (keys) => setState({ view, keys }) },
    tasks: [...new Map(picked.map((row) => [row.task_id, row])).values()],
    clear: () => setState(null),
  };
}

/** open({tasks, clear}): shows a dialog, which keeps these tasks even if the list changes behind it. */
export const SelectionButton = ({ of: { table, tasks, clear }, verb, danger, open }) => html`<button
  class=${danger ? "danger" : ""} hidden=${!table.chosen} disabled=${!tasks.length} onClick=${() => open({ tasks, clear })}
>${verb} ${tasks.length > 0 && `${exact(tasks.length)} `}selected…</button>`;

function ConfirmSelected({ verb, tasks, clear, close, children, ...more }) {
  const counts = new Map();
  for (const { task } of tasks) counts.set(task, (counts.get(task) ?? 0) + 1);
  const finish = (isChanged) => {
    if (isChanged) clear();
    close();
  };
  return html`<${Confirm} title=${`${verb} ${plural(tasks.length, "task")}?`} button=${`${verb} ${exact(tasks.length)}`} total=${tasks.length} close=${finish} ...${more}>
    <ul>
      ${[...counts].slice(0, LISTED).map(([name, count]) => html`<li key=${name}>${exact(count)} × <b><${Name} of=${name} /></b></li>`)}
      ${counts.size > LISTED && html`<li>${plural(counts.size - LISTED, "other task name")}</li>`}
    </ul>
    ${children}
  <//>`;
}

const doneText = (count, past) => `${plural(count, "task")} ${count === 1 ? "was" : "were"} ${past}.`;

const affectsOneTask = (fault) => [400, 404, 409].includes(fault.status);

export function RetrySelected({ vhost, tasks, ...more }) {
  const retry = (id, options, signal) => request(pathOf(["tasks", id, "again"]), { method: "POST", body: { vhost, ...options }, signal, within: LONG_MS });
  const [isIncluded, setIncluded] = useState(false);
  const preview = usePreview(async (signal) => {
    const replies = [];
    for (const { task_id } of tasks) replies.push(await retry(task_id, { skip_errbacks: false, dry_run: true }, signal).catch((fault) => (affectsOneTask(fault) ? {} : Promise.reject(fault))));
    const held = tasks.filter((_, i) => replies[i].effects?.after_errback || replies[i].effects?.unknown);
    return { effects: sumEffects(replies.map((each) => each.effects)), held: new Set(held.map((each) => each.task_id)) };
  });
  const held = preview.seen?.held ?? new Set();
  const count = tasks.length - (isIncluded ? 0 : held.size);
  const work = async ({ stopped, progress }) => {
    const [skipped, caused] = [{}, []];
    const skip = (why) => (skipped[why] = (skipped[why] ?? 0) + 1);
    let sent = 0;
    for (const [i, { task_id }] of tasks.entries()) {
      if (stopped()) break;
      if (held.has(task_id) && !isIncluded) {
        skip("the errbacks have run or are unknown");
        continue;
      }
      try {
        const { already, effects } = await retry(task_id, { skip_errbacks: !isIncluded });
        caused.push(effects);
        if (already) skip("already retried");
        else sent += 1;
      } catch (fault) {
        // Other errors would affect every task. Confirming again is safe, because a run is retried only once.
        if (!affectsOneTask(fault)) throw new Error(`${doneText(sent, "retried")} ${fault.message}`);
        skip(fault.message.replace(/use force to retry it anyway$/, "open the task to retry it anyway"));
      }
      progress(i + 1);
    }
    return { text: withEffects(doneText(sent, "retried"), sumEffects(caused)), skipped };
  };
  const lost = tasks.filter((run) => run.state === "lost").length;
  return html`<${ConfirmSelected} verb="Retry" tasks=${tasks} button=${count ? `Retry ${exact(count)}` : "Retry"} ready=${preview.isDone && count > 0} work=${work} ...${more}>
    ${lostNote(lost)}
    <${PreviewedEffects} of=${preview} />
    ${held.size > 0 && html`<${IncludeErrbacks} what=${plural(held.size, "task")} effects=${preview.seen.effects} value=${isIncluded} change=${setIncluded} />`}
    <p>${RETRY_EFFECT}</p>
  <//>`;
}

export function RevokeSelected({ vhost, tasks, ...more }) {
  const revoke = (task_ids, dry_run) => request("tasks/revoke", { method: "POST", body: { vhost, task_ids, dry_run }, within: LONG_MS });
  const work = async ({ stopped, progress }) => {
    let [checked, revoked, unfinalized] = [0, 0, 0];
    while (checked < tasks.length && !stopped()) {
      const ids = tasks.slice(checked, checked + REVOKE_BATCH).map((each) => each.task_id);
      // Revoking a task that has failed since it was selected would delete its dead letter.
      const { unfinished } = await revoke(ids, true);
      if (unfinished.length) unfinalized = (await revoke(unfinished, false)).unfinalized || unfinalized;
      revoked += unfinished.length;
      progress((checked += ids.length));
    }
    return withUnfinalized({ text: doneText(revoked, "revoked"), skipped: checked > revoked ? { "already finished or revoked": checked - revoked } : {} }, unfinalized);
  };
  return html`<${ConfirmSelected} verb="Revoke" danger tasks=${tasks} work=${work} ...${more}><p>${REVOKE_EFFECT}</p><//>`;
}
