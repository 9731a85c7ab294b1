// The overview's row of task counts by state. Each count opens its tab of the task list.

import { html } from "./vendor/preact.js";
import { StateIcon } from "./icons.js";
import { linkTo } from "./live.js";
import { SPANS } from "./scope.js";
import { StateCount } from "./task_counts.js";

const LIVE = ["running", "queued", "scheduled", "retrying"];
const FINISHED = ["failed", "succeeded"];

/** counts: the result of `useTaskCounts`. The row is hidden if the node rejects the request. */
export function StateTiles({ counts: { data, fault }, vhost, since }) {
  const tile = (state, period, fields) => html`<a key=${state} href=${linkTo(["tasks"], { state, vhost, ...fields })}>
    <span class="label"><${StateIcon} of=${state} />${state}</span>
    <strong class=${state === "failed" && data?.failed ? "error" : ""}><${StateCount} counts=${data} state=${state} /></strong>
    <small>${period}</small>
  </a>`;
  return html`<nav class="tiles" aria-label="Tasks by state" hidden=${!data && Boolean(fault?.status)}>
    ${LIVE.map((state) => tile(state, "now"))}
    ${FINISHED.map((state) => tile(state, SPANS[since].words.replace("in the ", ""), { since }))}
  </nav>`;
}
