// The picture of a whole workflow: its stages in order, with each group as one box, or else its tree of tasks.

import { html } from "./vendor/preact.js";
import { pathOf, useLive } from "./live.js";
import { ErrorText, RequestStatus, duration, errorText, exact, plural } from "./parts.js";
import { breakable } from "./line_breaks.js";
import { StateBadge, StateIcon, lookOf } from "./icons.js";
import { labelOf } from "./labels.js";
import { taskLink } from "./scope.js";
import { TaskTree } from "./task_tree.js";
import { Gaps } from "./timeline.js";

const KINDS = { group: "Group", chord_header: "Chord header" };
const ABSENT = ["not_run", "not_sent", "unknown"];
const SCANNED = 2000; // a search that is incomplete or rules out waiting steps may have read this many messages of other workflows
const HEADLINE_ICONS = { stopped: "paused", canceled: "revoked", unknown: "hung" };

const total = (states) => Object.values(states).reduce((sum, count) => sum + count, 0);

/** Return the polling interval in ms for a task's page, whose searches take longer in a large workflow. */
export function intervalFor(workflow, tasksMin = 0) {
  const thousands = Math.floor(Math.min(50000, Math.max(tasksMin, total(workflow?.states ?? {}))) / 1000);
  return 3000 + thousands * (workflow?.state === "running" ? 2000 : 5000);
}

const pause = (workflow) => intervalFor(workflow, workflow?.gaps.length || workflow?.state === "success" ? SCANNED : 0);

/** Poll the workflow of a task or group, unless `id` is null. */
export const useStages = (vhost, id) => useLive(id && pathOf(["tasks", id, "stages"], { vhost }), pause);

/** Return whether tasks have sent tasks in several directions. A task that only starts a chain or chord keeps the stages. */
const isTree = ({ tree, stages }) => tree?.length > 0 && stages.some(({ boxes }) => boxes.length > 1 || boxes[0].kind === "folded");

/** asked: the result of `useStages`. now: the node's time in ms. retry: opens the dialog that retries the failed steps. */
export function Stages({ asked: { data, fault }, vhost, now, retry, children }) {
  // The timeline reports an invalid or unknown ID.
  if (!data && fault?.status > 405) return html`<section><p class="fault">The workflow could not be read: ${fault.message}</p></section>`;
  if (!data?.stages.length) return html`<section hidden></section>`;
  return html`<section class="card picture" aria-label="Workflow">
    <div class="outcome">
      <${StateIcon} of=${HEADLINE_ICONS[data.state] ?? data.state} />
      <div>
        <h2 class="sentence"><bdi>${breakable(data.sentence)}</bdi></h2>
        <p class="faint">${plural(total(data.states), "task")}: ${Object.entries(data.states).map(([state, count]) => `${exact(count)} ${labelOf(state)}`).join(", ")}</p>
      </div>
      ${data.failed_steps > 0 && html`<button class="main" onClick=${retry}>Retry failed steps…</button>`}
    </div>
    ${children}
    <${RequestStatus} fault=${fault} data=${data} />
    ${isTree(data) ? html`<${TaskTree} rows=${data.tree} vhost=${vhost} now=${now} />` : html`<${Columns} stages=${data.stages} vhost=${vhost} />`}
    <div class="errbacks" hidden=${!data.errbacks.length}>
      <h3>Errbacks</h3>
      <ul aria-label="Errbacks">
        ${data.errbacks.map((row) => html`<li key=${row.task}>
          <${TaskLink} row=${row} vhost=${vhost} />
          ${Object.entries(row.states).map(([state, count]) => html`<${StateBadge} key=${state} of=${["success", "triggered"].includes(state) ? "hung" : state}>
            ${total(row.states) > 1 && `${exact(count)} `}${state === "success" ? "ran" : labelOf(state)}
          <//>`)}
        </li>`)}
      </ul>
    </div>
    <${Gaps} of=${data.gaps} />
  </section>`;
}

/** An arrow joins the top boxes of two stages, or on a phone the two adjacent ones, only if one leads to the other. */
function Columns({ stages, vhost }) {
  const arrowsFrom = (at) => {
    const follows = stages[at + 1]?.boxes[0].follows ?? [];
    return `${follows.includes(0) ? "top-leads" : ""} ${follows.includes(stages[at].boxes.length - 1) ? "bottom-leads" : ""}`;
  };
  return html`<ol class="stages" aria-label="Stages">
    ${stages.map(({ number, last_number: last, boxes }, at) => html`<li key=${number} class=${arrowsFrom(at)}>
      <h3>${last > number ? `Stages ${exact(number)}–${exact(last)}` : `Stage ${exact(number)}`}</h3>
      ${boxes.map((box, place) => html`<${Box} key=${place} box=${box} vhost=${vhost} />`)}
    </li>`)}
  </ol>`;
}

function Box({ box, vhost }) {
  const size = total(box.states);
  const isSingle = box.kind === "tasks" && size === 1;
  const title = [KINDS[box.kind], size > 0 && plural(size, "task")].filter(Boolean).join(", ");
  const time = box.begun_ms && box.ended_ms && duration((box.ended_ms - box.begun_ms) / 1000);
  const notes = [!isSingle && time, box.after && `after ${box.after}`, box.omitted_rows > 0 && plural(box.omitted_rows, "more task name")].filter(Boolean);
  const looks = ["step", `is-${lookOf(box.state)[0]}`, !isSingle && "several", ABSENT.includes(box.state) && !box.begun_ms && "absent"];
  return html`<div class=${looks.filter(Boolean).join(" ")} aria-current=${box.is_current ? "step" : undefined}>
    ${!isSingle && html`<p class="kind">${box.group_id ? html`<a href=${taskLink(vhost, box.group_id)}>${title}</a>` : title}</p>`}
    ${box.rows.map((row) => html`<${Row} key=${row.task} row=${row} time=${isSingle && time} failures=${box.failures.filter((line) => line.task === row.task)} vhost=${vhost} />`)}
    ${!box.rows.length && html`<p class="tally">${labelOf(box.state)}</p>`}
    ${notes.length > 0 && html`<p class="tally"><bdi>${breakable(notes.join(", "))}</bdi></p>`}
  </div>`;
}

function Row({ row, time, failures, vhost }) {
  const states = Object.entries(row.states);
  const isSeveral = total(row.states) > 1;
  const counted = (count, text) => (isSeveral ? `${exact(count)} ${text}` : text);
  return html`<div>
    <p class="step-name"><${StateIcon} of=${states[0][0]} /><${TaskLink} row=${row} vhost=${vhost} /></p>
    ${isSeveral && html`<div class="shares" aria-hidden="true">
      ${states.toReversed().map(([state, count]) => html`<i key=${state} class=${`is-${lookOf(state)[0]}`} style=${{ flexGrow: count }}></i>`)}
    </div>`}
    <p class="tally">
      ${states.map(([state, count]) => html`<span key=${state} class=${`is-${lookOf(state)[0]}`}>${counted(count, labelOf(state))}</span>`)}
      ${row.retried > 0 && html`<span>${counted(row.retried, "retried")}</span>`}
      ${time && html`<span>${time}</span>`}
    </p>
    ${failures.map((line) => html`<a key=${line.task_id} class="failure" href=${taskLink(vhost, line.task_id)}>
      <${ErrorText} of=${errorText(line) || line.note || labelOf(line.state)} />
    </a>`)}
  </div>`;
}

function TaskLink({ row, vhost }) {
  const name = html`<bdi>${breakable(row.task || (total(row.states) > 1 ? "Other tasks" : "Unknown task"))}</bdi>`;
  return row.task_id ? html`<a href=${taskLink(vhost, row.task_id)}>${name}</a>` : name;
}
