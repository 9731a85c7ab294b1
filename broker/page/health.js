// The health summary at the top of the overview, covering tasks and the cluster.

import { html, useEffect, useReducer, useRef, useState } from "./vendor/preact.js";
import { hasRole, link, linkTo } from "./live.js";
import { exact, plural } from "./parts.js";
import { FailureButtons, RetryFailuresDialog } from "./retry.js";
import { useCauses } from "./failures.js";
import { PauseButton, usePauseDialog, useWaitingTasks } from "./paused_tasks.js";
import { stackLink } from "./running.js";
import { SPANS, nameLink } from "./scope.js";

/** Maps the first segment of an API path to the dashboard page that shows the same data. */
const SHOWN = {
  queues: "queues", dead: "dead", sessions: "workers", caches: "locks?tab=caches", locks: "locks?tab=waits",
};

const HUNG = "RaftMQTaskHung";

function linkOf({ link: path, name, about }) {
  if (path.startsWith("/workers/gone?")) return `#/workers?${path.split("?")[1]}`;
  if (path.startsWith("/schedule")) return `#${path}`;
  if (name === HUNG) return stackLink(about.vhost, decodeURIComponent(path.split("?")[0].split("/")[2]));
  if (name === "RaftMQTasksLost") return "#/workers";
  if (about?.task) return nameLink(about.vhost, about.task);
  if (path.startsWith("/paused?")) return `#/?${path.split("?")[1]}`;
  const [, first, vhost, queue] = path.split("?")[0].split("/");
  if (first === "queues" && queue) return `#/queues/${vhost}/${queue}`;
  return path === "/cluster/limits" ? "#/cluster?tab=limits" : `#/${SHOWN[first] ?? "cluster"}`;
}

const isOfTasks = (finding) => finding.name?.startsWith("RaftMQTask");
const idOf = ({ name, text, about }) => (about?.vhost ? JSON.stringify([name, about.vhost, about.task, about.worker]) : text);

const REST_MS = 1500;

/** Return the warnings, but keep their number fixed while the pointer moves, to avoid layout shifts. */
function useStableFindings(findings) {
  const [, again] = useReducer((count) => count + 1, 0);
  const shown = useRef(findings);
  const timer = useRef(0);
  useEffect(() => {
    const rest = () => {
      timer.current = 0;
      again();
    };
    const move = () => {
      clearTimeout(timer.current);
      timer.current = setTimeout(rest, REST_MS);
    };
    document.addEventListener("pointermove", move);
    return () => {
      document.removeEventListener("pointermove", move);
      clearTimeout(timer.current);
    };
  }, []);
  if (!timer.current || findings.length === shown.current.length) shown.current = findings;
  return shown.current;
}

const BUTTONS = 5; // maximum number of warnings with buttons; each one costs a history search

const DECLINED = ["RaftMQTaskUnregistered", "RaftMQTaskArgumentsRejected"];

function TaskFinding({ finding, hasButtons, decide, pauseButton }) {
  const { about, name, severity, text } = finding;
  const isWarning = ["RaftMQTasksSlower", "RaftMQTaskCrashLoop", "RaftMQTaskRetryStorm", HUNG, ...DECLINED].includes(name);
  const filters = hasButtons && !isWarning && about?.vhost && hasRole(about.vhost, "app") ? { ...about, task: "", exact_task: about.task } : null;
  const { data } = useCauses(filters, idOf(finding));
  const subject = DECLINED.includes(name) ? "details" : about?.task ? "statistics" : "workers";
  return html`<li class=${`headline ${isWarning ? severity : "critical"}`}>
    <a href=${linkOf(finding)}><bdi>${text}</bdi></a>
    ${!filters || data?.length === 0
      ? html`<span class="buttons"><a class="button" href=${linkOf(finding)}>${name === HUNG ? "Show stack" : `View ${subject}`}</a>${!DECLINED.includes(name) && pauseButton(about)}</span>`
      : html`<${FailureButtons} causes=${data} filters=${filters} decide=${decide} main>${pauseButton(about)}<//>`}
  </li>`;
}

/** Summarize the task statistics, including failures that are too few to trigger a health check. */
function Summary({ numbers: { total }, causes, filters, since, decide, pauseButton }) {
  const where = link.vhosts.length > 1 && html` in virtual host <bdi>${filters.vhost}</bdi>`;
  const { words } = SPANS[since];
  if (!total.failed) return html`<li class="headline good"><span>${plural(total.runs, "run")} finished ${words}${where}, with no failures.</span></li>`;
  const first = causes?.[0];
  return html`<li class="headline warning">
    <a href=${linkTo(["failures"], { vhost: filters.vhost, since })}>
      ${exact(total.failed)} of ${plural(total.runs, "run")} failed ${words}${where}${first && html`, ${exact(first.count)} of them in <bdi>${first.task}</bdi> with <bdi>${first.cause}</bdi>`}.
    </a>
    <${FailureButtons} causes=${first && [first]} filters=${{ ...filters, task: "", exact_task: first?.task, cause: first?.cause }} decide=${!first?.folded && decide} main>
      ${pauseButton({ vhost: filters.vhost, task: !first?.folded && first?.task })}
    <//>
  </li>`;
}

/** The health summary. of: the warnings from /overview. Other props go to `Summary`. */
export function HealthSummary({ of, ...summary }) {
  const [again, setAgain] = useState(null);
  const waiting = useWaitingTasks(summary.filters.vhost);
  const [pauseDialog, decidePause] = usePauseDialog();
  const pauseButton = (about) =>
    about?.vhost === summary.filters.vhost && html`<${PauseButton} vhost=${about.vhost} task=${about.task} waiting=${waiting} decide=${decidePause} />`;
  const all = useStableFindings(of);
  const ofTasks = all.filter(isOfTasks);
  const others = all.filter((each) => !isOfTasks(each));
  const critical = others.filter((each) => each.severity === "critical").length;
  const hasRuns = summary.numbers?.total.runs > 0;
  const isHealthy = !all.length && !summary.numbers?.total.failed;
  const sentence = critical
    ? `${plural(critical, "critical problem")} ${critical === 1 ? "needs" : "need"} immediate attention.`
    : others.length
      ? `The cluster is running with ${plural(others.length, "warning")}.`
      : isHealthy ? "The cluster is healthy." : "Nodes and queues are healthy.";
  const isExplained = ofTasks.some((each) => each.name === "RaftMQTasksFail" && each.about?.vhost === summary.filters.vhost);
  const hasSummary = hasRuns && (summary.numbers.total.failed ? !isExplained : !ofTasks.length);
  const tasks = html`<ul key="tasks" class="findings" hidden=${!ofTasks.length && !hasSummary}>
    ${ofTasks.map((each, i) => html`<${TaskFinding} key=${idOf(each)} finding=${each} hasButtons=${i < BUTTONS} decide=${setAgain} pauseButton=${pauseButton} />`)}
    ${hasSummary && html`<${Summary} key="summary" ...${summary} decide=${setAgain} pauseButton=${pauseButton} />`}
  </ul>`;
  const cluster = html`<div key="cluster">
    <p class=${`${critical || !(hasRuns || ofTasks.length) ? "sentence" : "aside"} ${isHealthy ? "well" : ""}`} aria-live="polite">${sentence}</p>
    ${others.length > 0 && html`<ul class="findings">
      ${others.map((each) => html`<li key=${each.text} class=${each.severity}>
        <a href=${linkOf(each)}><bdi>${each.text}</bdi></a> ${each.advice}
      </li>`)}
    </ul>`}
  </div>`;
  return html`<section class="news" aria-label="Health checks">
    ${critical ? [cluster, tasks] : [tasks, cluster]}
    ${again && html`<${RetryFailuresDialog} key="again" filters=${again} close=${() => setAgain(null)} />`}
    ${pauseDialog}
  </section>`;
}
