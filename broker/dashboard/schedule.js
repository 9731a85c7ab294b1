// The Schedule page: periodic tasks from `celery beat -S raftmq`, and tasks with an ETA.

import { html, useState } from "./vendor/preact.js";
import { clusterClock, linkTo, pathOf, setFields, useLive, useRoute } from "./live.js";
import { Field, RequestStatus, Name, Time, errorText, exact, span } from "./parts.js";
import { breakable } from "./line_breaks.js";
import { StateBadge, StateIcon } from "./icons.js";
import { taskLink } from "./scope.js";
import { Gaps } from "./timeline.js";
import { Table } from "./tables.js";
import { EditEntry, EntryButtons, ForgetSchedule } from "./schedule_entry.js";

const ENTRIES = 500;
const POLL_MS = 3000;
const LARGE_POLL_MS = 30000; // each request scans all entries, so a large schedule is polled rarely

export function Schedule({ vhost }) {
  const [sort, setSort] = useState(null);
  const [[Change, entry], setChange] = useState([]);
  const [isLarge, setLarge] = useState(false);
  const prefix = useRoute().query.get("prefix") ?? "";
  const path = pathOf(["schedule"], { vhost, limit: 100, entries: ENTRIES, prefix });
  const { data, fault } = useLive(path, isLarge ? LARGE_POLL_MS : POLL_MS, { view: vhost });
  if (!isLarge && data?.entries_count > 10 * ENTRIES) setLarge(true);
  if (!data) return html`<div><${RequestStatus} fault=${fault} /></div>`;
  const { schedulers, scheduled, scheduled_count: count } = data;
  return html`<div class="story">
    <${RequestStatus} fault=${fault} data=${data} />
    <ul class="findings" hidden=${!schedulers.length}>
      ${schedulers.map((each) => html`<li key=${each.name} class=${toneOf(each)}>${breakable(each.sentence)}
        ${!each.active && !each.other && html` To start one, run <code>celery -A app beat -S raftmq</code>.`}
        ${each.can_be_forgotten && html` <button onClick=${() => setChange([ForgetSchedule, { scheduler: each.name }])}>Forget…</button>`}
      </li>`)}
    </ul>
    <${Gaps} of=${data.gaps} />
    <section class="entries">
      <h2>Periodic tasks</h2>
      <div class="filters">
        <${Field} label="Name starts with" value=${prefix} change=${(text) => setFields({ prefix: text })} rest=${300} />
        <button onClick=${() => setChange([EditEntry])}>Add an entry…</button>
      </div>
      <${Table}
        label="Periodic tasks" columns=${entryColumns(data, vhost, setChange)} rows=${data.entries} id=${(entry) => `${entry.scheduler} ${entry.name}`}
        sort=${sort} onSort=${setSort}
        empty=${prefix ? "No entry name starts with this text." : schedulers.some((each) => !each.other) ? "No periodic tasks."
          : schedulers.length ? html`Only the periodic tasks of <code>celery beat -S raftmq</code> are listed and monitored.` : html`No RaftMQ scheduler found. Start one with <code>celery -A app beat -S raftmq</code>. Periodic tasks from other schedulers, such as django-celery-beat, are not shown here.`}
      />
      <p class="more" hidden=${!(data.entries_count > data.entries.length)}>These are the first ${exact(data.entries.length)} of ${exact(data.entries_count ?? 0)} entries by name. Search to find the others.</p>
    </section>
    <section>
      <h2>Tasks with an ETA</h2>
      <${Table}
        label="Scheduled tasks" columns=${etaColumns(data, vhost)} rows=${scheduled} id=${(line) => `${line.queue} ${line.message_id}`}
        empty="No tasks with an ETA."
      />
      ${count > scheduled.length && html`<p class="more">Showing the next ${exact(scheduled.length)} of ${exact(count)}. Open a queue to see all of its scheduled tasks.</p>`}
    </section>
    ${Change && html`<${Change} vhost=${vhost} entry=${entry} apps=${schedulers.map((each) => each.name)} close=${() => setChange([])} />`}
  </div>`;
}

/** Another kind of scheduler is never shown as good, because its jobs are not checked. */
function toneOf({ active, other, is_absent: isAbsent, overdue }) {
  if (isAbsent || !(active || other)) return "critical";
  return overdue ? "warning" : active ? "good" : "note";
}

const DueTime = ({ ms, now }) => html`<span><${Time} ms=${ms} /> <span class="faint">${ms && `in ${span((ms - now) / 1000)}`}</span></span>`;

const lastRunMs = (entry) => entry.runs?.[0]?.sent_ms ?? entry.last_ms;

function entryColumns({ schedulers, now_ms: now }, vhost, open) {
  const next = (entry) => {
    if (entry.paused) return html`<span class="word warning">paused</span>`;
    if (entry.is_overdue) return html`<span class="word critical" title=${new Date(entry.next_ms).toString()}>overdue by ${span((now - entry.next_ms) / 1000)}</span>`;
    // Another kind of scheduler may send an entry of beat_schedule, but never a stored one.
    if (entry.next_ms && !entry.is_in_code && !schedulers.some((each) => each.name === entry.scheduler && each.active))
      return html`<div class="lines"><span class="word warning">will not be sent</span><span class="faint">needs <code>beat -S raftmq</code></span></div>`;
    return html`<${DueTime} ms=${entry.next_ms} now=${now} />`;
  };
  return [
    {
      name: "Entry",
      by: (entry) => entry.name,
      cell: (entry) => html`<div class="lines"><${Name} of=${entry.name} /><${Name} of=${entry.task} href=${linkTo(["tasks"], { name: entry.task, vhost })} /></div>`,
    },
    schedulers.length > 1 && { name: "Application", by: (entry) => entry.scheduler, rank: 3, cell: (entry) => html`<${Name} of=${entry.scheduler} />` },
    { name: "Schedule", rank: 2, cell: (entry) => html`<bdi class="words">${entry.schedule}</bdi>${entry.is_in_code && html`<span class="faint">from beat_schedule</span>`}` },
    { name: `Next run${clusterClock()}`, by: (entry) => entry.next_ms, cell: next },
    { name: "Last run", by: lastRunMs, rank: 3, cell: (entry) => html`<${Time} ms=${lastRunMs(entry)} />` },
    { name: "Result", by: (entry) => resultOf(entry)[0], cell: (entry) => html`<${Result} entry=${entry} vhost=${vhost} />` },
    { name: "", number: true, cell: (entry) => html`<${EntryButtons} entry=${entry} open=${open}>${failedStepLink(entry, vhost)}<//>` },
  ].filter(Boolean);
}

/** The task state that each outcome of a run looks like, and its label. */
const OUTCOMES = {
  finished: ["success", "finished"], unfinished: ["running", "unfinished"], failed: ["failure", "failed"],
  not_sent: ["failure", "not sent"], canceled: ["revoked", "canceled"], unknown: ["unknown", "unknown"],
};

const AFTER_SUCCESS = {
  unfinished: ["running", "its workflow is unfinished"], canceled: ["canceled", "its workflow ended early"],
  unknown: ["success", "its workflow was not checked"],
};

const runLink = (vhost, run) => (run.task_id ? taskLink(vhost, run.failure?.task_id ?? run.task_id) : undefined);

/** The way to a retry, which unlike "Run now" repeats no finished step. */
function failedStepLink({ runs = [] }, vhost) {
  const run = runs.find((each) => each.failure || each.state === "finished");
  return run?.failure && html`<a class="button main" href=${runLink(vhost, run)}>View failed step</a>`;
}

/** Return the state and explanation of an entry's last run, which its workflow or a retry may decide. */
function resultOf({ last, fault, runs: [run] = [last] }) {
  if (!last) return ["", fault];
  if (run.failure && run.failure.task_id !== run.task_id) return ["failure", `${run.failure.task}: ${errorText(run.failure)}`];
  if (last.state === "success") return AFTER_SUCCESS[run.state] ?? ["success"];
  if (run.state === "finished" && ["failure", "lost", "rejected"].includes(last.state)) return ["success", "after a retry"];
  return [last.state, errorText(last) || last.note];
}

function Result({ entry, vhost }) {
  if (entry.error) return html`<div class="lines"><span class="word critical">unreadable</span><span class="faint"><${Name} of=${entry.error} /></span></div>`;
  const [state, why] = resultOf(entry);
  const [run, ...earlier] = entry.runs;
  return html`<div class="lines">
    <span class="job-runs">
      ${state ? html`<a href=${runLink(vhost, run)}><${StateBadge} of=${state} /></a>` : why && html`<span class="word critical">not sent</span>`}
      ${earlier.map((each) => {
        const label = `Run of ${new Date(each.sent_ms).toLocaleString()}: ${OUTCOMES[each.state][1]}`;
        return html`<a href=${runLink(vhost, each)} title=${label} aria-label=${label}><${StateIcon} of=${OUTCOMES[each.state][0]} /></a>`;
      })}
    </span>
    ${why && html`<span class="faint"><${Name} of=${why} /></span>`}
  </div>`;
}

function etaColumns({ now_ms: now }, vhost) {
  const message = (line) => linkTo(["queues", vhost, line.queue, String(line.message_id)]);
  return [
    { name: `Due${clusterClock()}`, cell: (line) => html`<${DueTime} ms=${line.due_ms} now=${now} />` },
    { name: "Task", cell: (line) => html`<${Name} of=${line.task || `message ${line.message_id}`} href=${message(line)} />` },
    { name: "Arguments", rank: 3, cell: (line) => line.arguments && html`<code class="faint"><${Name} of=${line.arguments} /></code>` },
    { name: "Queue", rank: 2, cell: (line) => html`<${Name} of=${line.queue} href=${linkTo(["queues", vhost, line.queue])} />` },
    { name: "Note", rank: 2, cell: (line) => line.note || (line.retries > 0 && `retry ${line.retries}`) },
  ];
}
