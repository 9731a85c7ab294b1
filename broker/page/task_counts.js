// The number of tasks in each state of the task list.

import { pathOf, useLive } from "./live.js";
import { SPANS } from "./scope.js";

/**
 * Poll the counts of a virtual host. Returns {data: {running, queued, scheduled, retrying, failed, succeeded}, fault}.
 * since: the period of `failed` and `succeeded`, as in the URL; "all" is a week, the limit of the statistics.
 * A count is null if the cluster cannot provide it yet. Older nodes respond with `fault.isUnsupportedByNode`.
 */
export function useTaskCounts(vhost, since = "1h", until = "") {
  const path = pathOf(["task-counts"], { vhost, since: since === "all" ? "" : since, until });
  return useLive(path, since in SPANS && SPANS[since].every < 5000 ? 2000 : 5000, { view: vhost });
}
