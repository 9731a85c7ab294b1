// Task statistics: a bar chart of runs, line charts of durations, and a table by task name.

import { html } from "./vendor/preact.js";
import { hasRole, linkTo, pathOf, setFields, useRoute, useLive } from "./live.js";
import { Bars, Chart, barsOf } from "./charts.js";
import { labelOf } from "./labels.js";
import { Count, ErrorText, Name, Time, duration, errorText, exact, share } from "./parts.js";
import { SPANS, nameLink, taskLink } from "./scope.js";
import { Table } from "./tables.js";

/** Poll the task statistics. since: a key of SPANS. task: an optional task name. */
export function useTaskStats(vhost, since, task) {
  const { step, every } = SPANS[since];
  return useLive(pathOf(["history", "numbers"], { vhost, since, step, task }), every);
}

/** Return the start of every interval in ms, since the node omits intervals without runs. */
const startsOf = ({ since_ms, now_ms, step_ms }) =>
  Array.from({ length: Math.floor((now_ms - since_ms) / step_ms) + 1 }, (_, i) => since_ms + i * step_ms);

/** Return {steps: statistics per interval, undefined if it has no runs; frame: the chart's time props}. */
function stepsOf(numbers) {
  const known = new Map(numbers.steps.map((each) => [each.at_ms, each]));
  const starts = startsOf(numbers);
  const frame = { times: starts.map((ms) => ms / 1000), step: numbers.step_ms / 1000, now: numbers.now_ms / 1000 };
  return { steps: starts.map((ms) => known.get(ms)), frame };
}

export function RunsChart({ numbers, since, deploys, vhost, task }) {
  const { steps, frame } = stepsOf(numbers);
  const counts = (pick) => steps.map((each) => (each && pick(each)) ?? 0);
  const parts = [
    ["failed", "failed", counts((each) => each.failed)],
    ["retried", "retried", counts((each) => each.states.retry)],
    ["succeeded", "succeeded", counts((each) => each.states.success)],
    ["other", "other", counts(({ runs, failed, states }) => runs - failed - (states.retry ?? 0) - (states.success ?? 0))],
  ];
  const tooltipRows = (i) =>
    steps[i]
      ? Object.entries(steps[i].states).map(([state, count]) => [labelOf(state), exact(count)])
      : [["runs", "none"]];
  const open = (i) => {
    const begin = numbers.since_ms + i * numbers.step_ms;
    if (steps[i]) location.hash = linkTo(["tasks"], { vhost, task, since: begin, until: begin + numbers.step_ms });
  };
  return html`<div class="card"><${Bars}
    title=${`Runs per ${SPANS[since].per}`} ...${frame} parts=${parts} deploys=${deploys} tooltipRows=${tooltipRows}
    open=${hasRole(vhost, "app") ? open : undefined} empty=${!numbers.total.runs && `No runs ${SPANS[since].words}.`}
  /></div>`;
}

/** A chart of median and p95 durations. of: "ran" or "waited". */
export function TimesChart({ title, of, numbers, deploys }) {
  const { steps, frame } = stepsOf(numbers);
  const line = (field) => steps.map((each) => each?.[`${of}_${field}_s`] ?? null);
  return html`<div class="card"><${Chart}
    title=${title} ...${frame} lines=${[["median", line("median")], ["p95", line("p95")]]} deploys=${deploys}
    format=${duration} least=${0.003} gap="no runs" empty=${numbers.total[`${of}_median_s`] === null && "No runs."}
  /></div>`;
}

/** A sparkline of one task's runs, scaled independently. */
function Spark({ of: { steps, other_steps = [] }, starts }) {
  const [known, others] = [steps, other_steps].map((list) => new Map(list.map(([ms, ...counts]) => [ms, counts])));
  const counts = starts.map((ms) => {
    const [[runs, failed], [retried, other]] = [known, others].map((each) => each.get(ms) ?? [0, 0]);
    return { runs, failed, retried, other, succeeded: runs - failed - retried - other };
  });
  const parts = ["failed", "retried", "succeeded", "other"].map((kind) => [kind, "", counts.map((each) => each[kind])]);
  return html`<svg class="spark" viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true">
    ${barsOf(parts, Math.max(1, ...counts.map(({ runs }) => runs)), 8)}
  </svg>`;
}

export const Failed = ({ of: { failed, runs } }) =>
  failed
    ? html`<span><b class="error"><${Count} of=${failed} /></b> <span class="faint">(${share(failed, runs)})</span></span>`
    : html`<span class="faint">0</span>`;

export function NameTable({ numbers, tasks = numbers.tasks, vhost, since, empty }) {
  const { query } = useRoute();
  const starts = startsOf(numbers);
  const sort = query.get("sort") ?? "-Failed";
  // Keep the sort column visible on narrow screens.
  const time = (name, field, rank, title) => ({
    name, title, number: true, rank: sort.endsWith(name) && sort.length <= name.length + 1 ? 1 : rank,
    by: (each) => each[field], cell: (each) => duration(each[field]),
  });
  const lastOf = ({ task, last_failure: last, crashed_ms }) =>
    crashed_ms > (last?.at_ms ?? 0)
      ? { ms: crashed_ms, text: "Its process crashed", href: linkTo(["tasks"], { vhost, exact_task: task, state: "crashed", since }) }
      : last && { ms: last.at_ms, text: errorText(last) || "failed", href: last.task_id && taskLink(vhost, last.task_id) };
  const lastError = (last) => last && html`<span class="last">
    <span class="faint"><${Time} ms=${last.ms} /></span>
    ${hasRole(vhost, "app") && last.href ? html`<a href=${last.href}><${ErrorText} of=${last.text} /></a>` : html`<${ErrorText} of=${last.text} />`}
  </span>`;
  const failed = (each) => html`<span>
    ${(each.failed > 0 || !each.crashed) && html`<${Failed} of=${each} />`}
    ${each.crashed > 0 && html`<div class="error"><b><${Count} of=${each.crashed} /></b> crashed</div>`}
  </span>`;
  const columns = [
    { name: "Task", by: (each) => each.task, cell: ({ task }) => html`<${Name} of=${task} href=${task && nameLink(vhost, task, since)} />` },
    { name: "Trend", rank: 4, cell: (each) => html`<${Spark} of=${each} starts=${starts} />` },
    { name: "Runs", number: true, rank: 2, by: (each) => each.runs, cell: (each) => html`<${Count} of=${each.runs} />` },
    { name: "Failed", number: true, by: (each) => each.failed + (each.crashed ?? 0), cell: failed },
    time("Run time", "ran_median_s", 1, "Median run time"),
    time("p95", "ran_p95_s", 2, "95th percentile of the run time"),
    time("Total", "ran_total_s", 3, "Total worker time across all runs"),
    time("Wait time", "waited_median_s", 2, "Median time from publishing, or the ETA, until a worker started the task"),
    { name: "Last error", rank: 3, wraps: true, by: (each) => lastOf(each)?.ms, cell: (each) => lastError(lastOf(each)) },
  ];
  return html`<div class="names"><${Table}
    label="Task names" columns=${columns} rows=${tasks} id=${(each) => each.task} first=${15}
    sort=${sort} onSort=${(next) => setFields({ sort: next })} empty=${empty}
  /></div>`;
}
