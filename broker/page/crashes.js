// The dialog that revokes the calls of a task that keep crashing a process or worker.

import { html, useEffect, useState } from "./vendor/preact.js";
import { LONG_MS, request, pathOf } from "./live.js";
import { Dialog, Name, exact, plural } from "./parts.js";
import { Confirm } from "./confirm.js";

const RUNS_MAX = 1000; // number of the latest crashes whose calls are revoked

const revoke = (body, signal) => request("tasks/revoke", { method: "POST", body, signal });

/** Find the calls that have crashed, and count those that are still queued or in flight. */
async function dryRun({ vhost, task, since }, signal) {
  const runs = [];
  let after;
  do {
    const filters = { vhost, exact_task: task, state: "crashed", since, limit: RUNS_MAX - runs.length, after: after?.join(",") };
    const page = await request(pathOf(["history"], filters), { signal, within: LONG_MS });
    runs.push(...page.runs);
    after = page.next;
  } while (after && runs.length < RUNS_MAX);
  const ids = [...new Set(runs.map((run) => run.task_id))];
  const { removed = 0, marked = 0 } = ids.length ? await revoke({ vhost, task_ids: ids, dry_run: true }, signal) : {};
  return { ids, count: removed + marked, isPartial: Boolean(after) };
}

/** about: the `about` field of a crash loop warning. */
export function RevokeCrashingDialog({ about, close }) {
  const [{ seen, fault }, setState] = useState({});
  useEffect(() => {
    const end = new AbortController();
    dryRun(about, end.signal).then((found) => setState({ seen: found }), (why) => end.signal.aborted || setState({ fault: why }));
    return () => end.abort();
  }, []);
  if (!seen?.count)
    return html`<${Dialog} title="Revoke" close=${close}>
      <p class=${fault ? "fault" : ""}>${fault?.message ?? (seen ? "No call with a crash in the task history is still queued. To hold back new calls, pause the task." : "Counting…")}</p>
      <div class="buttons"><button onClick=${close}>Close</button></div>
    <//>`;
  const work = async () => {
    const { removed, marked } = await revoke({ vhost: about.vhost, task_ids: seen.ids });
    return { text: `${plural(removed + marked, "call")} ${removed + marked === 1 ? "was" : "were"} revoked.` };
  };
  return html`<${Confirm} title=${`Revoke ${plural(seen.count, "call")}?`} button=${`Revoke ${exact(seen.count)}`} danger atOnce work=${work} close=${close}>
    <p>Calls of <b><${Name} of=${about.task} /></b> that have crashed are not redelivered. Its other calls still run, unless you pause the task.</p>
    ${seen.isPartial && html`<p class="note">This covers the latest ${exact(RUNS_MAX)} crashes.</p>`}
  <//>`;
}
