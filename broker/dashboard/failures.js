// The Failures page: failed runs grouped by task and cause.

import { html, useState } from "./vendor/preact.js";
import { LONG_MS, hasRole, linkTo, pathOf, setFields, useRoute, useLive, vhostIn } from "./live.js";
import { Count, ErrorText, RequestStatus, Heading, Name, Time, exact, plural } from "./parts.js";
import { Icon, StateBadge } from "./icons.js";
import { PauseButton, isPaused, usePauseDialog, useWaitingTasks } from "./paused_tasks.js";
import { FailureButtons, RetryFailuresDialog, RetryOutcomes, causeText, countOf, retryCountOf } from "./retry.js";
import { NameTable, useTaskStats } from "./stats.js";
import { HistoryRetention, StatsOnlyNotice, SPANS, TimeRangeSelector, Vhosts, nameLink, spanIn, useDeploys } from "./scope.js";
import { Table } from "./tables.js";

const OTHER_ERRORS = "(other errors)"; // the row that aggregates all remaining tasks

/** Poll the failure causes that match `filters`, unless it is null. view: see `useLive`. */
export function useCauses(filters, view = filters && pathOf([], filters)) {
  const [checked, setChecked] = useState(null); // the view in which all retries are checked
  const path = filters && pathOf(["history", "failures"], { ...filters, check_all: checked === view ? "true" : "" });
  const asked = useLive(path, SPANS[filters?.since]?.every ?? 5000, { view, within: LONG_MS });
  return { ...asked, checkAll: checked !== view && (() => setChecked(view)) };
}

/** A table of failure causes. asked: the result of `useCauses`. most: the maximum number of rows. */
export function Causes({ asked: { data, fault, checkAll }, filters, most, empty, ...more }) {
  const [again, setAgain] = useState(null);
  const { vhost } = filters;
  const waiting = useWaitingTasks(vhost);
  const [pauseDialog, decidePause] = usePauseDialog();
  const of = ({ task, cause }) => ({ ...filters, task: "", exact_task: task, cause });
  const time = (name, field, rank) => ({ name, rank, number: true, by: (each) => each[field], cell: (each) => html`<${Time} ms=${each[field]} />` });
  // No filter matches exactly the runs of an aggregated row, so it links to a wider list and has no Retry.
  const listOf = (each) => (each.folded ? { ...filters, ...(each.error && { task: "", exact_task: each.task, error: each.error }) } : of(each));
  const buttons = (each) => html`<${FailureButtons} causes=${[each]} filters=${of(each)} decide=${!each.folded && setAgain}>
    <${PauseButton} vhost=${vhost} task=${!each.folded && (!each.resolved || isPaused(waiting, each.task)) && each.task} waiting=${waiting} decide=${decidePause} />
  <//>`;
  const status = (each) => html`<div class="outcomes">
    ${each.resolved && html`<b class="resolved"><${Icon} of="succeeded" /> Resolved</b>`}
    ${each.retries?.not_retried === each.count && html`<span class="faint">Not retried</span>`}
    <${RetryOutcomes} causes=${[each]} checkAll=${checkAll} />
  </div>`;
  const columns = [
    {
      name: "Cause",
      wraps: true,
      by: (each) => each.cause,
      cell: (each) => html`<div class="cause">
        <a class=${each.resolved ? "faint" : "error"} href=${linkTo(["tasks"], { state: "failed", ...listOf(each) })}><${ErrorText} of=${causeText(each)} title=${each.message} /></a>
        <${Name} of=${each.task} href=${each.task && each.cause !== OTHER_ERRORS && nameLink(vhost, each.task)} />
        <div class="narrow">${status(each)}${buttons(each)}</div>
      </div>`,
    },
    { name: "Retries", rank: 2, cell: status },
    { name: "Count", number: true, by: (each) => each.count, cell: (each) => html`<${Count} of=${each.count} />` },
    time("First seen", "first_ms", 3),
    time("Last seen", "last_ms", 2),
    { name: "", number: true, rank: 2, cell: buttons },
  ];
  return html`<div>
    <${RequestStatus} fault=${fault} data=${data} />
    <div>${data && html`<${Table}
      label="Failures by cause" columns=${columns} rows=${[...data].sort((a, b) => Boolean(a.resolved) - Boolean(b.resolved)).slice(0, most)} id=${(each) => JSON.stringify([each.task, each.cause])}
      empty=${empty} ...${more}
    />`}</div>
    ${data?.length > most && html`<p class="more"><a href=${linkTo(["failures"], filters)}>All ${exact(data.length)} causes</a></p>`}
    ${again && html`<${RetryFailuresDialog} filters=${again} close=${() => setAgain(null)} />`}
    ${pauseDialog}
  </div>`;
}

export function Failures() {
  const { query } = useRoute();
  const vhost = vhostIn(query);
  return hasRole(vhost, "app") ? html`<${ByCause} query=${query} vhost=${vhost} />` : html`<${ByName} since=${spanIn(query)} vhost=${vhost} />`;
}

function ByCause({ query, vhost }) {
  const [again, setAgain] = useState(null);
  const [deploy] = useDeploys(vhost);
  const [since, until, task] = [query.get("since") || "24h", query.get("until") ?? "", query.get("task") ?? ""];
  const filters = { vhost, since: since === "all" ? "" : since, until, task };
  const asked = useCauses(filters);
  const count = countOf(asked.data ?? []);
  const resolved = asked.data?.filter((each) => each.resolved).length;
  return html`
    <${Heading} title="Failures"><${Vhosts} vhost=${vhost} /><${TimeRangeSelector} since=${since} until=${until} deploy=${deploy} all /><//>
    <div class="buttons summary">
      ${count > 0 && html`<span>${plural(count, "run")} failed, with ${asked.data.some((each) => each.folded) ? "too many causes to list them all" : plural(asked.data.length, "cause")}.</span>`}
      ${resolved > 0 && html`<${StateBadge} of="succeeded">${exact(resolved)} resolved<//>`}
      ${task && html`<button onClick=${() => setFields({ task: "" })} title="Remove this filter">Task <${Name} of=${task} /> ×</button>`}
      ${asked.data?.length > 1 && retryCountOf(asked.data) > 0 && html`<button onClick=${() => setAgain(filters)}>Retry all…</button>`}
    </div>
    <${Causes}
      asked=${asked} filters=${filters} empty="No failed runs in this time range."
      sort=${query.get("sort") ?? "-Count"} onSort=${(sort) => setFields({ sort })}
    />
    <${HistoryRetention} vhost=${vhost} since=${filters.since} state="failed" />
    ${again && html`<${RetryFailuresDialog} filters=${again} close=${() => setAgain(null)} />`}
  `;
}

function ByName({ since, vhost }) {
  const { data, fault } = useTaskStats(vhost, since);
  return html`
    <${Heading} title="Failures"><${Vhosts} vhost=${vhost} /><${TimeRangeSelector} since=${since} /><//>
    <${RequestStatus} fault=${fault} data=${data} />
    <div>${data && html`<${NameTable}
      numbers=${data} tasks=${data.tasks.filter((each) => each.failed)} vhost=${vhost} since=${since}
      empty=${`No failed runs ${SPANS[since].words}.`}
    />`}</div>
    <${StatsOnlyNotice} />
  `;
}
