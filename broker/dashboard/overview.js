// The Overview page: health warnings, task runs and failures, and message totals for all queues.

import { html, useEffect } from "./vendor/preact.js";
import { hasRole, learnVhosts, link, useRoute, useLive, vhostIn } from "./live.js";
import { Count, Facts, RequestStatus, Heading, Rate } from "./parts.js";
import { Causes, useCauses } from "./failures.js";
import { HealthSummary } from "./health.js";
import { Search } from "./history.js";
import { MutedWarnings } from "./mutes.js";
import { WaitingTasks, useWaitingTasks } from "./paused_tasks.js";
import { useScheduleWarnings } from "./schedule_warnings.js";
import { NameTable, RunsChart, useTaskStats } from "./stats.js";
import { StateTiles } from "./state_tiles.js";
import { useTaskCounts } from "./task_counts.js";
import { HistoryCharts, useQueueHistory } from "./queue_history.js";
import { QueueTable } from "./queues.js";
import { HistoryRetention, SPANS, TimeRangeSelector, Vhosts, spanIn, useDeploys } from "./scope.js";

const CAUSES = 5;

export function Overview() {
  const { query } = useRoute();
  const [vhost, since] = [vhostIn(query), spanIn(query)];
  const { data, fault } = useLive("overview");
  const { data: numbers, fault: noNumbers } = useTaskStats(vhost, since);
  const { findings: ofSchedules, mutes, note, polls } = useScheduleWarnings(vhost, data);
  const counts = useTaskCounts(vhost, since);
  const deploys = useDeploys(vhost);
  const waiting = useWaitingTasks(vhost);
  const may = hasRole(vhost, "app");
  const filters = { vhost, since: numbers?.since_ms }; // same range as the statistics, so that totals match
  const hasCauses = may && numbers?.total.failed > 0;
  const causes = useCauses(hasCauses ? filters : null, `${vhost} ${since}`);
  useEffect(() => learnVhosts(data?.vhosts), [data]);
  const heading = html`${polls}<${Heading} title="Overview">
    ${may && html`<${Search} vhost=${vhost} />`}<${Vhosts} vhost=${vhost} /><${TimeRangeSelector} since=${since} />
  <//>`;
  // Wait for the statistics to avoid a layout shift, unless a critical problem may prevent them from loading.
  const isCritical = data?.findings.some((each) => each.severity === "critical" && !each.about?.vhost);
  if (!data || !(numbers || noNumbers || isCritical)) return html`${heading}<${RequestStatus} fault=${fault} />`;
  return html`
    ${heading}
    <${RequestStatus} fault=${fault} data=${data} />
    <${HealthSummary} of=${[...data.findings, ...ofSchedules]} mutes=${mutes} note=${note} isStale=${Boolean(fault)} numbers=${numbers} causes=${causes.data} filters=${filters} since=${since} />
    <${StateTiles} counts=${counts} vhost=${vhost} since=${since} />
    <${MutedWarnings} mutes=${mutes} />
    <${WaitingTasks} vhost=${vhost} waiting=${waiting} />
    <${RequestStatus} fault=${noNumbers} data=${numbers} />
    <div class="stack">
      ${numbers?.total.runs === 0 && html`<p class="empty">
        No Celery task runs were recorded ${SPANS[since].words}${link.vhosts.length > 1 && html` in virtual host <bdi>${vhost}</bdi>`}.
      </p>`}
      ${numbers?.total.runs > 0 && html`
        <${RunsChart} numbers=${numbers} since=${since} deploys=${deploys} vhost=${vhost} />
        <${NameTable} numbers=${numbers} vhost=${vhost} since=${since} />
      `}
    </div>
    <section hidden=${!hasCauses}>
      ${hasCauses && html`<h2>Failures by cause</h2>
        <${Causes} asked=${causes} filters=${filters} most=${CAUSES} empty="These failures are not in the task history." />
        <${HistoryRetention} vhost=${vhost} since=${since} state="failed" />`}
    </section>
    <${Messages} data=${data} vhost=${vhost} since=${since} deploys=${deploys} />
  `;
}

function Messages({ data: { sums, oldest }, vhost, since, deploys }) {
  const history = useQueueHistory(vhost, undefined, since);
  return html`<section class="stack">
    <h2>Messages in all queues</h2>
    <div class="card large"><${Facts}
      of=${[
        ["Ready", html`<${Count} of=${sums.ready} />`],
        ["Scheduled", html`<${Count} of=${sums.scheduled_for_later} />`],
        ...(sums.set_aside ? [["Set aside", html`<${Count} of=${sums.set_aside} />`]] : []),
        ["In flight", html`<${Count} of=${sums.checked_out} />`],
        [html`<a href="#/dead">Dead letters</a>`, html`<a href="#/dead"><${Count} of=${sums.parked} /></a>`],
        ["In/s", html`<${Rate} of=${sums.publish_rate} />`],
        ["Out/s", html`<${Rate} of=${sums.ack_rate} />`],
        ["Workers", html`<a href="#/workers"><${Count} of=${sums.workers} /></a>`],
      ]}
    /></div>
    <${HistoryCharts} history=${history} of=${link.vhosts.length > 1 ? vhost : ""} deploys=${deploys} />
    ${oldest.length > 0 && html`<h2>Queues with the oldest messages</h2><${QueueTable} queues=${oldest} />`}
  </section>`;
}
