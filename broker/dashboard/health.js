// The health summary at the top of the overview, covering tasks and the cluster.

import { html, useEffect, useReducer, useRef, useState } from "./vendor/preact.js";
import { hasRole, link, linkTo } from "./live.js";
import { exact, plural } from "./parts.js";
import { FailureButtons, RetryFailuresDialog, RetryOutcomes, causeText, countOf } from "./retry.js";
import { DISMISS_LOST, MessageActionDialog, RETRY_LOST } from "./confirm.js";
import { RevokeCrashingButton } from "./crashes.js";
import { Icon } from "./icons.js";
import { breakable } from "./line_breaks.js";
import { useCauses } from "./failures.js";
import { MuteButton, isMuted } from "./mutes.js";
import { PauseButton, usePauseDialog, useWaitingTasks } from "./paused_tasks.js";
import { TerminateTask, stackLink } from "./running.js";
import { SPANS, nameLink, taskLink } from "./scope.js";

/** Maps the first segment of an API path to the dashboard page that shows the same data. */
const SHOWN = {
  queues: "queues", dead: "dead", sessions: "workers", caches: "locks?tab=caches", locks: "locks?tab=waits",
  workflows: "workflows",
};

const HUNG = "RaftMQTaskHung";
const CRASH_LOOP = "RaftMQTaskCrashLoop";
const KEPT = "RaftMQLostTasksKept";
const STALLED_CHORD = "RaftMQChordStalled";

const taskIdIn = (path) => decodeURIComponent(path.split("?")[0].split("/")[2]);

function linkOf({ link: path, name, about, href }) {
  if (href) return href;
  if (path.startsWith("/workers/gone?")) return `#/workers?${path.split("?")[1]}`;
  if (name === HUNG) return stackLink(about.vhost, taskIdIn(path));
  if (name === STALLED_CHORD && path.includes("?")) return taskLink(new URLSearchParams(path.split("?")[1]).get("vhost"), taskIdIn(path));
  if (name === "RaftMQTasksLost") return "#/workers";
  if (about?.key) return linkTo(["tenants"], about);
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

const BUTTONS = 5; // maximum number of warnings with retry buttons; each one costs a history search

const DECLINED = ["RaftMQTaskUnregistered", "RaftMQTaskArgumentsRejected"];
const FAILURES = ["RaftMQTasksFail", "RaftMQTasksLost"];

/** The label of a warning's link button, by the warning's name or else by the page that it opens. */
const LABELS = {
  [HUNG]: "Show stack",
  [STALLED_CHORD]: "View chord",
  RaftMQLimitNear: "View limits",
  RaftMQCacheWritesWait: "View caches",
  ...Object.fromEntries(DECLINED.map((name) => [name, "View details"])),
  tasks: "View statistics", queues: "View queues", dead: "View dead letters", workers: "View workers",
  tenants: "View tenant", locks: "View locks", cluster: "View cluster",
};

const pageOf = (finding) => linkOf(finding).split(/[/?]/)[1];

function LinkButton({ finding }) {
  const href = linkOf(finding);
  const label = finding.label ?? LABELS[finding.name] ?? (href.startsWith("#/queues/") ? "View queue" : LABELS[pageOf(finding)]);
  return html`<a class="button" href=${href}>${label ?? "View details"}</a>`;
}

const ICONS = { good: "succeeded", warning: "warning", critical: "failed" };

/** One row of the summary. tone: a key of ICONS. detail: a second line. children: the buttons. */
const Row = ({ tone, isHeadline, href, text, detail, children }) => html`<li class=${`${isHeadline ? "headline " : ""}${tone}`}>
  <div class="problem">
    <${Icon} of=${ICONS[tone]} />
    <div>${href ? html`<a href=${href}>${breakable(text)}</a>` : breakable(text)}${breakable(detail)}</div>
  </div>
  ${children}
</li>`;

/** Return a warning's text without a reference to a command, which its button replaces. */
const textOf = ({ text, about }) => html`<bdi>${about?.task ? text : text.replace(/; see `raftmq [^`]+`\.$/, ".")}</bdi>`;

function ClusterFinding({ finding, open, pauseButton }) {
  const parts = (finding.advice ?? "").split("`");
  // Commands stay only for nodes, which the dashboard cannot repair.
  const hasAdvice = parts[0] && (parts.length === 1 || pageOf(finding) === "cluster");
  const advice = hasAdvice && html`<div class="advice">${parts.map((part, i) => (i % 2 ? html`<code>${part}</code>` : part))}</div>`;
  const mayOpen = pageOf(finding) !== "cluster" || hasRole("*", "monitor");
  return html`<${Row} tone=${finding.severity} href=${mayOpen && linkOf(finding)} text=${textOf(finding)} detail=${advice}>
    <span class="buttons">${mayOpen && html`<${LinkButton} finding=${finding} />`}${pauseButton(finding.about)}<${MuteButton} finding=${finding} open=${open} /></span>
  <//>`;
}

/** The warning about the tasks in `celery.lost`. */
function KeptFinding({ finding, open }) {
  const { vhost, queue: name } = finding.about;
  const decide = (change) => () => open(MessageActionDialog, { queue: { vhost, name }, state: "ready", filter: {}, ids: [], change });
  const may = hasRole(vhost, "app");
  return html`<${Row} tone=${finding.severity} isHeadline href=${linkOf(finding)} text=${textOf(finding)}><span class="buttons">
    <a class="button" href=${linkOf(finding)}>${may ? "View tasks" : "View queue"}</a>
    ${may && html`<button class="main" onClick=${decide(RETRY_LOST)}>Retry…</button>`}
    ${may && html`<button class="danger" onClick=${decide(DISMISS_LOST)}>Dismiss…</button>`}
    <${MuteButton} finding=${finding} open=${open} />
  </span><//>`;
}

/** open(Dialog, props): shows a dialog. */
function TaskFinding({ finding, hasButtons, open, pauseButton }) {
  const { about, name, severity } = finding;
  const { vhost } = about ?? {};
  const may = Boolean(vhost) && hasRole(vhost, "app");
  const runs = { ...about, task: "", exact_task: about?.task };
  const filters = hasButtons && may && FAILURES.includes(name) ? runs : null;
  const { data } = useCauses(filters, idOf(finding));
  const row = {
    tone: FAILURES.includes(name) ? "critical" : severity, isHeadline: true, href: linkOf(finding), text: textOf(finding),
    detail: html`<${RetryOutcomes} causes=${data ?? []} />`,
  };
  if (filters && data?.length !== 0)
    return html`<${Row} ...${row}>
      <${FailureButtons} causes=${data} filters=${filters} decide=${() => open(RetryFailuresDialog, { filters })} main>${pauseButton(about)}<${MuteButton} finding=${finding} open=${open} /><//>
    <//>`;
  const listed = may && { [CRASH_LOOP]: "View crashes", RaftMQTaskRetryStorm: "View retries" }[name];
  return html`<${Row} ...${row}><span class="buttons">
    ${listed ? html`<a class="button" href=${linkTo(["tasks"], runs)}>${listed}</a>` : html`<${LinkButton} finding=${finding} />`}
    ${!DECLINED.includes(name) && pauseButton(about)}
    ${may && name === CRASH_LOOP && html`<${RevokeCrashingButton} about=${about} open=${open} />`}
    ${may && name === HUNG && html`<button class="danger" onClick=${() => open(TerminateTask, { vhost, id: taskIdIn(finding.link) })}>Terminate…</button>`}
    <${MuteButton} finding=${finding} open=${open} />
  </span><//>`;
}

/** Summarize the task statistics, including failures that are too few to trigger a health check. first: the cause to name. */
function Summary({ numbers: { total }, causes, first, filters, since, open, pauseButton }) {
  const where = link.vhosts.length > 1 && html` in virtual host <bdi>${filters.vhost}</bdi>`;
  const { words } = SPANS[since];
  if (!total.failed) return html`<${Row} tone="good" isHeadline text=${html`${plural(total.runs, "run")} finished ${words}${where}, with no failures.`} />`;
  const href = linkTo(["failures"], { vhost: filters.vhost, since });
  if (areResolved(causes, total))
    return html`<${Row} tone="good" isHeadline href=${href} text=${html`Resolved: ${plural(total.failed, "run")} failed ${words}${where}, and succeeded when retried.`}>
      <span class="buttons"><a class="button" href=${href}>View failures</a></span>
    <//>`;
  const fixed = countOf(causes?.filter((each) => each.resolved) ?? []);
  const own = { ...filters, task: "", exact_task: first?.task, cause: first?.cause };
  const text = html`${exact(total.failed)} of ${plural(total.runs, "run")} failed ${words}${where}${fixed > 0 && ` (${exact(fixed)} resolved)`}${first && html`, ${exact(first.count)} of them in <bdi>${first.task}</bdi> with <bdi>${causeText(first).replace(/\.$/, "")}</bdi>`}.`;
  return html`<${Row} tone="warning" isHeadline href=${href} text=${text} detail=${html`<${RetryOutcomes} causes=${first ? [first] : []} />`}>
    <${FailureButtons} causes=${first && [first]} filters=${own} decide=${!first?.folded && (() => open(RetryFailuresDialog, { filters: own }))} main>
      ${pauseButton({ vhost: filters.vhost, task: !first?.folded && first?.task })}
    <//>
  <//>`;
}

/** Return whether every failure in the statistics has a resolved cause. The history may lack some. */
const areResolved = (causes, total) => Boolean(causes?.every((each) => each.resolved)) && countOf(causes) >= total.failed;

const UNFOLDED = 3; // number of rows that leave room for the task counts on a phone's first screen

/** A list that folds all but its first rows. rows: [{row, isPinned}]; pinned rows are never folded. */
function FoldedRows({ rows }) {
  const [isOpen, setOpen] = useState(false);
  const room = Math.max(1, UNFOLDED - rows.filter((each) => each.isPinned).length);
  const folded = rows.filter((each) => !each.isPinned).slice(room);
  const shown = [...rows.filter((each) => !folded.includes(each)), ...(isOpen ? folded : [])];
  return html`<ul class="findings" hidden=${!rows.length}>${shown.map((each) => each.row)}</ul>
    <button hidden=${!folded.length} aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>${isOpen ? "Show fewer" : `${exact(folded.length)} more`}</button>`;
}

/** The health summary. of, mutes: the warnings and mutes from /overview. note: what was not checked. isStale: the last request failed. Other props go to `Summary`. */
export function HealthSummary({ of, mutes, note, isStale, ...summary }) {
  const [dialog, setDialog] = useState(null);
  const open = (Dialog, props) => setDialog({ Dialog, props });
  const waiting = useWaitingTasks(summary.filters.vhost);
  const [pauseDialog, decidePause] = usePauseDialog();
  const pauseButton = (about) =>
    about?.vhost === summary.filters.vhost && html`<${PauseButton} vhost=${about.vhost} task=${about.task} waiting=${waiting} decide=${decidePause} />`;
  const all = useStableFindings(of);
  const ofTasks = all.filter(isOfTasks);
  const kept = all.filter((each) => each.name === KEPT);
  const others = all.filter((each) => !isOfTasks(each) && each.name !== KEPT);
  const critical = others.filter((each) => each.severity === "critical").length;
  const hasRuns = summary.numbers?.total.runs > 0;
  const hasMuted = mutes.some((each) => each.findings.length);
  const total = summary.numbers?.total;
  const isHealthy = !isStale && !all.length && !hasMuted && Boolean(total) && (!total.failed || areResolved(summary.causes, total));
  // A user who is limited to some virtual hosts gets no warnings about the others, backups or limits.
  const [whole, parts] = hasRole("*", "monitor") ? ["The cluster is", "Nodes and queues"] : ["Nodes and your virtual hosts are", "Nodes and your queues"];
  const allClear = isHealthy ? `${whole} healthy.` : hasMuted ? `${parts} have no unmuted warnings.` : `${parts} are healthy.`;
  const sentence = critical
    ? `${plural(critical, "critical problem")} ${critical === 1 ? "needs" : "need"} immediate attention.`
    : isStale ? "The cluster's current health is unknown." : !others.length && !kept.length && allClear;
  const own = (name) => ofTasks.filter((each) => each.name === name && each.about?.vhost === summary.filters.vhost);
  // A crash loop's warning stands for the failures that it causes, which a retry would only repeat.
  const isCrash = ({ task, error }) => own(CRASH_LOOP).some(({ about }) => about.task === task && about.error === error);
  const unresolved = summary.causes?.filter((each) => !each.resolved) ?? [];
  const isOfMuted = ({ task }) => isMuted(mutes, "RaftMQTasksFail", summary.filters.vhost, task);
  const first = unresolved.find((each) => !isCrash(each) && !isOfMuted(each));
  // A monitor cannot read the causes, so the statistics decide.
  const failing = summary.causes ? unresolved : summary.numbers?.tasks.filter((each) => each.failed) ?? [];
  const isExplained = own("RaftMQTasksFail").length > 0 || (own(CRASH_LOOP).length > 0 && !first) || (failing.length > 0 && failing.every(isOfMuted));
  const hasSummary = hasRuns && (summary.numbers.total.failed ? !isExplained : !ofTasks.length);
  const shared = { open, pauseButton };
  const tenant = others.find((each) => each.about?.key);
  const job = others.find((each) => each.href);
  const clusterRows = (isCritical) => others.filter((each) => (each.severity === "critical") === isCritical).map((each) => ({
    // A tenant's remedies are on another page, so unfolding its warning would be a fourth click.
    isPinned: isCritical || each === tenant || each === job,
    row: html`<${ClusterFinding} key=${each.id ?? each.text} finding=${each} ...${shared} />`,
  }));
  const summaryRows = hasSummary ? [{ row: html`<${Summary} key="summary" ...${summary} first=${first} ...${shared} />` }] : [];
  const taskRows = (isHere) => ofTasks.filter((each) => (each.about?.vhost === summary.filters.vhost) === isHere).map((each) => ({
    row: html`<${TaskFinding} key=${idOf(each)} finding=${each} hasButtons=${ofTasks.indexOf(each) < BUTTONS} ...${shared} />`,
  }));
  // The selected virtual host comes first, and good news last.
  const hasFailures = hasSummary && summary.numbers.total.failed > 0 && !areResolved(summary.causes, summary.numbers.total);
  const rest = [...taskRows(false), ...clusterRows(false)];
  const rows = [
    ...clusterRows(true),
    ...kept.map((each) => ({ row: html`<${KeptFinding} key=${idOf(each)} finding=${each} open=${open} />` })),
    ...taskRows(true),
    ...(hasFailures ? [...summaryRows, ...rest] : [...rest, ...summaryRows]),
  ];
  const status = html`<p key="status" class=${`${critical || !rows.length ? "sentence" : "aside"} ${isHealthy ? "well" : ""}`} aria-live="polite" hidden=${!sentence}>${sentence}${sentence && note && html` <span class="faint">${note}</span>`}</p>`;
  const list = html`<${FoldedRows} key="rows" rows=${rows} />`;
  return html`<section class="news" aria-label="Health checks">
    ${critical ? [status, list] : [list, status]}
    ${dialog && html`<${dialog.Dialog} key="dialog" ...${dialog.props} close=${() => setDialog(null)} />`}
    ${pauseDialog}
  </section>`;
}
