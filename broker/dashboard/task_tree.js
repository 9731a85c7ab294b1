// The tasks of a workflow that sent each other, as an indented timeline that opens on what went wrong.

import { html, useState } from "./vendor/preact.js";
import { ErrorText, Name, duration, exact } from "./parts.js";
import { StateIcon, lookOf } from "./icons.js";
import { labelOf } from "./labels.js";
import { taskLink } from "./scope.js";
import { Bar, rangeOf } from "./timeline.js";

const SETTLED = ["success", "replaced"];
const INDENTS_MAX = 16; // deeper tasks are not indented further, so that their names still fit

/** Turn rows in depth-first order into nodes with their children and all their descendants. */
function nodesOf(rows) {
  const [roots, path] = [[], []];
  rows.forEach((row, at) => {
    path.splice(row.depth);
    const node = { row, key: row.task_id || at, children: [], below: [] };
    (path.at(-1)?.children ?? roots).push(node);
    path.forEach((ancestor) => ancestor.below.push(row));
    path.push(node);
  });
  return roots;
}

/** Return a test for the rows that are never folded: the failed ones, or without any, all unsuccessful ones. */
function attentionTest(rows) {
  const hasFailed = (row) => lookOf(row.state)[0] === "critical";
  return rows.some(hasFailed) ? hasFailed : (row) => !SETTLED.includes(row.state);
}

/** Describe folded tasks, such as "12 succeeded". */
function foldText(nodes) {
  const states = nodes.flatMap((node) => [node.row, ...node.below]).map((row) => row.state);
  return `${exact(states.length)} ${new Set(states).size === 1 ? labelOf(states[0]) : "more"}`;
}

/** rows: the `tree` of a workflow. now: the node's time in ms. */
export function TaskTree({ rows, vhost, now }) {
  const [choices, setChoices] = useState({}); // whether the user has opened or closed a node, by key
  const needsAttention = attentionTest(rows);
  const isFine = !rows.some(needsAttention);
  const isPinned = ({ row, below }) => [row, ...below].some((each) => each.is_current || needsAttention(each));
  const spanOf = (row) => ({ ...row, sent_ms: row.begun_ms }); // rows have no wait time
  const range = rangeOf(rows.map(spanOf), now);
  const item = ({ row, key, children }) => {
    const foldable = children.filter((child) => !isPinned(child));
    const isOpen = choices[` ${key}`] ?? (isFine && row.is_current);
    const shown = children.filter((child) => isOpen || !foldable.includes(child));
    return html`<li key=${key}>
      <div class=${`branch is-${lookOf(row.state)[0]}`} aria-current=${row.is_current ? "step" : undefined}>
        <div class="what">
          <span role="img" aria-label=${labelOf(row.state)} title=${labelOf(row.state)}><${StateIcon} of=${row.state} /></span>
          <${Name} of=${row.task || "Unknown task"} href=${row.task_id && taskLink(vhost, row.task_id)} />
          ${row.state !== "success" && html`<span class="state" aria-hidden="true">${labelOf(row.state)}</span>`}
          ${foldable.length > 0 && html`<button aria-expanded=${isOpen} onClick=${() => setChoices({ ...choices, [` ${key}`]: !isOpen })}>${foldText(foldable)}</button>`}
          ${row.omitted > 0 && html`<span class="faint">${exact(row.omitted)} not listed</span>`}
          ${row.error && html`<a class="why" href=${taskLink(vhost, row.task_id)}><${ErrorText} of=${row.error} /></a>`}
        </div>
        <${Bar} line=${spanOf(row)} range=${range} now=${now} />
        <span class="faint number">${row.begun_ms && row.ended_ms && duration((row.ended_ms - row.begun_ms) / 1000)}</span>
      </div>
      ${shown.length > 0 && html`<ul class=${row.depth < INDENTS_MAX ? "indented" : ""}>${shown.map(item)}</ul>`}
    </li>`;
  };
  return html`<ul class="task-tree" aria-label="Task tree">${nodesOf(rows).map(item)}</ul>`;
}
