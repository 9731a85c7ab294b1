// The timeline of a task or group: its runs, children and chord.

import { html, useState } from "./vendor/preact.js";
import { linkTo, pathOf, useLive } from "./live.js";
import { ErrorText, Facts, RequestStatus, Name, Time, duration, errorText, exact } from "./parts.js";
import { breakable } from "./line_breaks.js";
import { Icon, StateBadge, StateIcon, lookOf } from "./icons.js";
import { labelOf } from "./labels.js";
import { Traceback } from "./results.js";
import { taskLink, workerLink } from "./scope.js";
import { Table } from "./tables.js";

const LISTED = 200;
const LISTED_MAX = 10000;
const UNFINISHED = ["waiting", "scheduled", "held", "running"];

const colorOf = (state) => lookOf(state)[0];

/** Notes about data that the node could not retrieve. */
export const Gaps = ({ of }) => html`<ul class="gaps" hidden=${!of.length}>${of.map((gap) => html`<li key=${gap}><${Icon} of="warning" /> ${gap}</li>`)}</ul>`;

/** Poll the timeline of a task or group, unless `id` is null. `more` lengthens its lists. */
export function useTimeline(vhost, id, every) {
  const [limit, setLimit] = useState(LISTED);
  const asked = useLive(id && pathOf(["tasks", id, "story"], { vhost, limit }), every, { view: `${vhost} ${id}` });
  return { ...asked, more: limit < LISTED_MAX && (() => setLimit(Math.min(LISTED_MAX, 5 * limit))) };
}

/** Return the page title for a timeline. */
export const titleOf = ({ task, group }) => task?.task || (task || !group ? "Task" : group.body ? "Chord" : "Group");

/** The timeline page. asked: the result of `useTimeline`. children: extra content for the first card. stack, workflow, result: cards to follow it. noted: gaps that the page already shows. */
export function Timeline({ asked: { data, fault, more }, vhost, id, stack, workflow, result, noted = [], children }) {
  if (!data && fault?.status === 404) return html`<div class="story"><p class="empty">${fault.message.replace(/^no/, "No")}</p>${workflow}</div>`;
  if (!data) return html`<div class="story"><${RequestStatus} fault=${fault} />${fault && workflow}</div>`;
  const { task, header, group, now_ms: now } = data;
  const parent = data.parents.find((line) => line.task_id === task?.parent_id);
  const shared = { vhost, now, id, more };
  const traceback = [task, ...data.runs.toReversed()].find((run) => run?.traceback)?.traceback;
  const hasFailed = Boolean(traceback) && task?.state !== "success";
  return html`<div class="story">
    <${RequestStatus} fault=${fault} data=${data} />
    <section class="card" aria-label="Current state">
      <p class="sentence">${breakable(data.sentence)}</p>
      <div class="raised" hidden=${!hasFailed}>${hasFailed && html`<${Traceback} of=${traceback} />`}</div>
      ${task && html`<${Facts} of=${[
        ["State", html`<${StateBadge} of=${task.state} />`],
        ["Queue", task.queue && html`<${Name} of=${task.queue} href=${linkTo(["queues", vhost, task.queue])} />`],
        ["Message", task.message_id && html`<a href=${linkTo(["queues", vhost, task.queue, String(task.message_id)])}>${task.message_id}</a>`],
        ["Worker", task.worker && html`<${Name} of=${task.worker} href=${workerLink(vhost, task.worker)} />`],
        ["Parent", parent && html`<${Name} of=${parent.task || parent.task_id} href=${taskLink(vhost, parent.task_id)} />`],
        ["Due", task.due_ms && html`<${Time} ms=${task.due_ms} />`],
        ["Arguments", task.arguments && html`<code><bdi>${task.arguments}</bdi></code>`],
      ]} />`}
      <p class="faint" hidden=${!data.remainder?.sentence}>${data.remainder?.sentence}</p>
      ${children}
    </section>
    ${stack || html`<section hidden></section>`}
    ${workflow}
    ${result}
    <${Gaps} of=${data.gaps.filter((gap) => !noted.includes(gap) && !gap.includes("nearest parents"))} />
    ${data.events.length > 0 && html`<section class="card" aria-label="Timeline">
      <h2>Timeline</h2>
      <${Axis} lines=${data.runs} now=${now} />
      <ol class="events">
        ${data.events.map((event, at) => html`<li key=${at}>
          <${StateIcon} of=${event.state} />
          <span class="faint">${event.at_ms ? html`<${Time} ms=${event.at_ms} />` : "now"}</span> <bdi>${breakable(event.text)}</bdi>
        </li>`)}
      </ol>
    </section>`}
    ${traceback && !hasFailed && html`<section class="card"><${Traceback} of=${traceback} /></section>`}
    ${header && html`<${Group} title="Chord header" group=${header} said=${data.sentence} ...${shared} />`}
    <${Lines} title="Child tasks" ...${data.children} ...${shared} />
    ${group && html`<${Group} title=${task ? "Group" : "Group members"} group=${group} said=${data.sentence} ...${shared} />`}
  </div>`;
}

function Group({ title, group, said, ...shared }) {
  return html`<${Lines} title=${title} ...${group.parts} ...${shared} numbered>
    ${!said.includes(group.sentence) && html`<p>${breakable(group.sentence)}</p>`}
  <//>`;
}

/** A table of tasks with timeline bars on a shared axis. states: total counts by state. */
function Lines({ title, tasks, states = {}, vhost, now, id, more, numbered, children }) {
  if (!tasks.length && !children) return html`<section hidden></section>`;
  const all = Object.values(states).reduce((sum, count) => sum + count, 0);
  const range = rangeOf(tasks, now);
  const columns = [
    numbered && { name: "#", number: true, rank: 2, cell: (line) => (line.group_index === null ? "" : line.group_index + 1) },
    {
      name: "Task",
      cell: (line) => html`<div class="doing">
        <${Name} of=${line.task || line.task_id} href=${line.task_id !== id && taskLink(vhost, line.task_id)} />
        <code class="faint" title=${line.arguments}><bdi>${line.arguments}</bdi></code>
      </div>`,
    },
    { name: "State", cell: (line) => html`<${StateBadge} of=${line.state} />` },
    { name: "Location", rank: 2, cell: (line) => (line.worker || line.queue) && html`<${Name} of=${line.worker || `queue ${line.queue}`} href=${line.worker && workerLink(vhost, line.worker)} />` },
    { name: "Wait and run", rank: 3, cell: (line) => html`<${Bar} line=${line} range=${range} now=${now} />` },
    { name: "Run time", number: true, rank: 3, cell: (line) => (line.begun_ms && line.state !== "held" ? duration(((line.ended_ms ?? now) - line.begun_ms) / 1000) : "") },
    tasks.some(noteOf) && { name: "Note", rank: 2, wraps: true, cell: (line) => noteOf(line) && html`<${ErrorText} of=${noteOf(line)} />` },
  ].filter(Boolean);
  return html`<section aria-label=${title}>
    <div class="heading">
      <h2>${title}</h2>
      <span>${Object.entries(states).map(([state, count]) => html`${" "}<${StateBadge} key=${state} of=${state}>${exact(count)} ${labelOf(state)}<//>`)}</span>
    </div>
    ${children}
    <${Table} label=${title} columns=${columns} rows=${tasks} id=${(line) => line.task_id} empty="No tasks found." />
    ${all > tasks.length && html`<p class="more">
      ${exact(all - tasks.length)} more not shown. ${more && html`<button onClick=${more}>Show more</button>`}
    </p>`}
  </section>`;
}

const noteOf = (line) => [line.retries > 0 && `retry ${line.retries}`, errorText(line), line.note].filter(Boolean).join("; ");

// --- Timeline bars ---------------------------------------------------------------------------

const endOf = (line, now) => line.ended_ms ?? (UNFINISHED.includes(line.state) ? Math.max(now, line.begun_ms ?? 0, line.sent_ms) : line.sent_ms);

/** Return the [first, last] timestamps that the given tasks span. */
export function rangeOf(lines, now) {
  const timed = lines.filter((line) => line.sent_ms);
  return [Math.min(...timed.map((line) => line.sent_ms)), Math.max(...timed.map((line) => endOf(line, now)))];
}

/** A timeline bar: thin while the task was waiting, and thick while it was running. */
export function Bar({ line, range: [first, last], now }) {
  if (!line.sent_ms) return html`<div class="lane"></div>`;
  const end = endOf(line, now);
  const begun = (line.state !== "held" && line.begun_ms) || end;
  const percent = (ms) => `${(100 * ms) / Math.max(1, last - first)}%`;
  const place = (from, to) => ({ left: percent(from - first), width: percent(to - from) });
  const ran = begun < end || line.ended_ms;
  const hasRun = line.begun_ms && ran;
  const title = [(begun > line.sent_ms || !hasRun) && `waited ${duration((begun - line.sent_ms) / 1000)}`, hasRun && `ran ${duration((end - begun) / 1000)}`].filter(Boolean).join(", ");
  return html`<div class="lane" role="img" title=${title} aria-label=${title}>
    <i class="waited" style=${place(line.sent_ms, begun)}></i>
    ${ran && html`<i class=${`ran is-${colorOf(line.state)}`} style=${place(begun, end)}></i>`}
  </div>`;
}

/** The timeline bars of all runs of one task. */
function Axis({ lines, now }) {
  const range = rangeOf(lines, now);
  if (!(range[1] > range[0])) return html`<div hidden></div>`;
  return html`<div class="axis">
    <div class="lanes">${lines.map((line, at) => html`<${Bar} key=${at} line=${line} range=${range} now=${now} />`)}</div>
    <p class="faint"><${Time} ms=${range[0]} /><span>${duration((range[1] - range[0]) / 1000)}</span><${Time} ms=${range[1]} /></p>
  </div>`;
}
