// The page for one task name: run counts and durations over time, failures, and recent runs.

import { html } from "./vendor/preact.js";
import { hasRole, linkTo } from "./live.js";
import { Count, Facts, RequestStatus, Heading, duration } from "./parts.js";
import { Causes, useCauses } from "./failures.js";
import { Runs } from "./history.js";
import { PauseButton, WaitingTasks, usePauseDialog, useWaitingTasks } from "./paused_tasks.js";
import { Failed, NameTable, RunsChart, TimesChart, useTaskStats } from "./stats.js";
import { HistoryRetention, StatsOnlyNotice, SPANS, TimeRangeSelector, useDeploys } from "./scope.js";

const OTHER_TASKS = "(other tasks)";

export function TaskName({ vhost, name, since }) {
  const { data, fault } = useTaskStats(vhost, since, name);
  const deploys = useDeploys(vhost);
  const may = hasRole(vhost, "app");
  const filters = { vhost, task: name, since: data?.since_ms };
  const causes = useCauses(data && may ? filters : null, `${vhost} ${since}`);
  const waiting = useWaitingTasks(vhost).filter((each) => each.task === name || each.task.endsWith(`.${name}`));
  const [dialog, decide] = usePauseDialog();
  // A short name can stand for several tasks, each of which has its own page.
  const names = new Set([...(data?.tasks ?? []), ...waiting].map((each) => each.task));
  const task = names.has(name) || !names.size ? name : names.size === 1 && [...names][0];
  const heading = html`<${Heading} title=${name}>
      <${PauseButton} vhost=${vhost} task=${data && name !== OTHER_TASKS && task} waiting=${waiting} decide=${decide} />
      <${TimeRangeSelector} since=${since} />
    <//>
    <${RequestStatus} fault=${fault} data=${data} />
    <${WaitingTasks} vhost=${vhost} waiting=${waiting} />
    ${dialog}`;
  if (!data) return heading;
  const { total } = data;
  return html`
    ${heading}
    <section class="card large"><${Facts}
      of=${[
        ["Runs", html`<${Count} of=${total.runs} />`],
        ["Failed", html`<${Failed} of=${total} />`],
        ["Expected errors", total.states.expected && html`<${Count} of=${total.states.expected} />`],
        ["Retried", html`<${Count} of=${total.states.retry ?? 0} />`],
        ["Put on hold", total.states.hold && html`<${Count} of=${total.states.hold} />`],
        ["Lost", html`<${Count} of=${total.states.lost ?? 0} />`],
        ["Median run time", duration(total.ran_median_s)],
        ["p95 run time", duration(total.ran_p95_s)],
        ["Median wait time", duration(total.waited_median_s)],
        ["p95 wait time", duration(total.waited_p95_s)],
      ]}
    /></section>
    <${RunsChart} numbers=${data} since=${since} deploys=${deploys} vhost=${vhost} task=${name} />
    <div class="split charts">
      <${TimesChart} title="Run time" of="ran" numbers=${data} deploys=${deploys} />
      <${TimesChart} title="Wait time" of="waited" numbers=${data} deploys=${deploys} />
    </div>
    <section hidden=${data.tasks.every((each) => each.task === name)}>
      <h2>This page combines all tasks with this short name</h2>
      ${data.tasks.some((each) => each.task !== name) && html`<${NameTable} numbers=${data} vhost=${vhost} since=${since} />`}
    </section>
    ${name === OTHER_TASKS
      ? html`<p class="note">There are too many task names to track individually. The task history lists these runs under their real names.</p>`
      : may
        ? html`<section>
            <h2>Failures by cause</h2>
            <${Causes} asked=${causes} filters=${filters} most=${5} empty=${`No failed runs ${SPANS[since].words}.`} />
          </section>
          <section>
            <h2>Recent runs</h2>
            <${Runs} filters=${{ vhost, task: name }} rows=${10} empty="No runs of this task in the history.">
              <a href=${linkTo(["tasks"], { vhost, task: name })}>Search all runs</a>
            <//>
            <${HistoryRetention} vhost=${vhost} since=${since} />
          </section>`
        : html`<${StatsOnlyNotice} />`}
  `;
}
