// The number of tasks in each state of the task list.

import { html } from "./vendor/preact.js";
import { pathOf, useLive } from "./live.js";
import { Count } from "./parts.js";

/**
 * Poll the counts of a virtual host. Returns {data: {running, queued, scheduled, retrying, failed, succeeded}, fault}.
 * since: the period of `failed` and `succeeded`, as in the URL; "all" is a week, the limit of the statistics.
 * `data.at_least` and `data.at_most` list the states whose count is a bound.
 */
export function useTaskCounts(vhost, since = "1h", until = "") {
  return useLive(pathOf(["task-counts"], { vhost, since: since === "all" ? "" : since, until }), 2000, { view: vhost });
}

/** The count of one state, marked if it is a bound. counts: as in `useTaskCounts`, or null. */
export function StateCount({ counts, state }) {
  const [isLower, isUpper] = [counts?.at_least.includes(state), counts?.at_most.includes(state)];
  const title = isLower || isUpper ? `At ${isLower ? "least" : "most"} this many. There were too many tasks to check them all.` : undefined;
  return html`<span title=${title}>${isUpper && "≤"}<${Count} of=${counts?.[state]} />${isLower && "+"}</span>`;
}
