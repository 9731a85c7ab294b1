// The page for one task name: run counts and durations over time, failures, and recent runs.

import { html } from "./vendor/preact.js";
import { hasRole, linkTo } from "./live.js";
import { Count, Facts, Fault, Heading, duration } from "./parts.js";
import { Causes, useCauses } from "./failures.js";
import { Runs } from "./history.js";
import { Failed, NameTable, RunsChart, TimesChart, useNumbers } from "./numbers.js";
import { Kept, NumbersOnly, SPANS, Spans, useDeploys } from "./scope.js";

const OTHER_TASKS = "(other tasks)";

export function TaskName({ vhost, name, since }) {
  const { data, fault } = useNumbers(vhost, since, name);
  const deploys = useDeploys(vhost);
  const may = hasRole(vhost, "app");
  const filters = { vhost, task: name, since: data?.since_ms };
  const causes = useCauses(data && may ? filters : null, `${vhost} ${since}`);
  const heading = html`<${Heading} title=${name}><${Spans} since=${since} /><//><${Fault} fault=${fault} data=${data} />`;
  if (!data) return heading;
  const { total } = data;
  return html`
    ${heading}
    <section class="card large"><${Facts}
      of=${[
        ["Runs", html`<${Count} of=${total.runs} />`],
        ["Failed", html`<${Failed} of=${total} />`],
        ["Retried", html`<${Count} of=${total.states.retry ?? 0} />`],
        ["Lost", html`<${Count} of=${total.states.lost ?? 0} />`],
        ["Run time, median", duration(total.ran_median_s)],
        ["Run time, 95 %", duration(total.ran_p95_s)],
        ["Waiting, median", duration(total.waited_median_s)],
        ["Waiting, 95 %", duration(total.waited_p95_s)],
      ]}
    /></section>
    <${RunsChart} numbers=${data} since=${since} deploys=${deploys} vhost=${vhost} task=${name} />
    <div class="split charts">
      <${TimesChart} title="Run time" of="ran" numbers=${data} deploys=${deploys} />
      <${TimesChart} title="Waiting time" of="waited" numbers=${data} deploys=${deploys} />
    </div>
    <section hidden=${data.tasks.every((each) => each.task === name)}>
      <h2>This page adds up all task names that end like this one</h2>
      ${data.tasks.some((each) => each.task !== name) && html`<${NameTable} numbers=${data} vhost=${vhost} since=${since} />`}
    </section>
    ${name === OTHER_TASKS
      ? html`<p class="note">The cluster has more task names than it counts one by one. The history has these runs under their own names.</p>`
      : may
        ? html`<section>
            <h2>Failures by cause</h2>
            <${Causes} asked=${causes} filters=${filters} most=${5} empty=${`The history has no failed run ${SPANS[since].words}.`} />
          </section>
          <section>
            <h2>Last runs</h2>
            <${Runs} filters=${{ vhost, task: name }} rows=${10} empty="The history has no run of this task.">
              <a href=${linkTo(["tasks"], { vhost, task: name })}>Search them</a>
            <//>
            <${Kept} vhost=${vhost} />
          </section>`
        : html`<${NumbersOnly} />`}
  `;
}
