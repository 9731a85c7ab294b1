// The button and dialog that revoke the calls of a task that keep crashing a process or worker.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { CHANGED, LONG_MS, request, pathOf } from "./live.js";
import { Dialog, Name, exact, plural } from "./parts.js";
import { Confirm, withUnfinalized } from "./confirm.js";

const RUNS_MAX = 1000; // number of the latest crashes whose calls are revoked
const RECOUNT_MS = 10_000;

const revoke = (body, signal) => request("tasks/revoke", { method: "POST", body, signal });

/** Find the calls that have crashed, and may run again. Those at the crash limit are dead letters, and are kept. */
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
  const { unfinished = [] } = ids.length ? await revoke({ vhost, task_ids: ids, dry_run: true }, signal) : {};
  return { ids: unfinished, count: unfinished.length, isPartial: Boolean(after) };
}

/** A crash loop warning's button, which is hidden while no call is left to revoke. */
export function RevokeCrashingButton({ about, open }) {
  const [hasCalls, setHasCalls] = useState(null);
  const latest = useRef();
  latest.current = about;
  useEffect(() => {
    let end, timer;
    const stop = () => {
      end?.abort();
      clearTimeout(timer);
    };
    const count = async () => {
      stop();
      const { signal } = (end = new AbortController());
      // After an error the button is shown, because its dialog explains the error.
      const seen = document.hidden ? null : await dryRun(latest.current, signal).catch(() => ({ count: 1 }));
      if (signal.aborted) return;
      if (seen) setHasCalls(seen.count > 0);
      timer = setTimeout(count, RECOUNT_MS);
    };
    count();
    window.addEventListener(CHANGED, count);
    return () => {
      window.removeEventListener(CHANGED, count);
      stop();
    };
  }, []);
  return hasCalls !== false && html`<button class="danger" onClick=${() => open(RevokeCrashingDialog, { about })}>Revoke…</button>`;
}

/** about: the `about` field of a crash loop warning. */
function RevokeCrashingDialog({ about, close }) {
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
    const { removed, marked, unfinalized } = await revoke({ vhost: about.vhost, task_ids: seen.ids });
    const count = Math.min(removed + marked, seen.count); // a call can have several messages
    return withUnfinalized({ text: `${plural(count, "call")} ${count === 1 ? "was" : "were"} revoked.` }, unfinalized);
  };
  return html`<${Confirm} title=${`Revoke ${plural(seen.count, "call")}?`} button=${`Revoke ${exact(seen.count)}`} danger atOnce work=${work} close=${close}>
    <p>Calls of <b><${Name} of=${about.task} /></b> that have crashed are not redelivered. Its other calls still run, unless you pause the task.</p>
    ${seen.isPartial && html`<p class="note">This covers the latest ${exact(RUNS_MAX)} crashes.</p>`}
  <//>`;
}
