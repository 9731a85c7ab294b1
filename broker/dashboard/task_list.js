// The task list: a tab with a count for each state, and the filters that all tabs share.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { hasRole, pathOf, setFields, useRoute, useLive, vhostIn } from "./live.js";
import { Field, Heading, Name, Tabs } from "./parts.js";
import { Runs, SEARCH } from "./history.js";
import { StateIcon } from "./icons.js";
import { labelOf } from "./labels.js";
import { LiveTasks, PAGE } from "./live_tasks.js";
import { RetryFailuresDialog } from "./retry.js";
import { HistoryRetention, StatsOnlyNotice, TimeRangeSelector, Vhosts, taskLink, useDeploys } from "./scope.js";
import { StateCount } from "./task_counts.js";

const LIVE = { running: "Running", queued: "Queued", scheduled: "Scheduled", retrying: "Retrying" };
const TABS = { ...LIVE, failed: "Failed", succeeded: "Succeeded" };
const FIELDS = { task: "Task", queue: "Queue", key: "Fairness key", worker: "Worker" };
/** Filters that are set only by links from other pages. */
const LINKED = { exact_task: "Task", cause: "Cause", task_id: "ID", root_id: "Workflow", group_id: "Group" };
const OUTCOMES = ["success", "failure", "expected", "retry", "crashed", "interrupted", "hold", "rejected", "lost", "revoked", "ignored", "merged"];
const CHOICES = [["", "any"], ["failed", "failed, rejected or lost"], ...OUTCOMES.map((state) => [state, labelOf(state)])];
const FAILED = /^((failed|failure|rejected|lost|expected),?)+$/;

/** Return the tab that shows a `state` value. Other outcomes of a run are under "finished". */
const tabOf = (state) => (Object.hasOwn(TABS, state) ? state : state === "success" ? "succeeded" : "finished");

/** Return the counts in a response, or while another tab loads, the last ones for the same filters. */
function useLastCounts(filters, { data }) {
  const last = useRef({});
  if (data) last.current = { filters, counts: data.counts ?? data };
  return last.current.filters === filters ? last.current.counts : null;
}

export function TaskList() {
  const { query } = useRoute();
  const vhost = vhostIn(query);
  const [deploy] = useDeploys(vhost);
  const value = (name) => query.get(name) ?? "";
  const since = value("since") || "all";
  const names = ["text", "until", "error", ...Object.keys(FIELDS), ...Object.keys(LINKED)];
  const filters = { vhost, since: since === "all" ? "" : since, ...Object.fromEntries(names.map((name) => [name, value(name).trim()])) };
  const state = value("state").trim();
  const tab = tabOf(state);
  const isLive = Object.hasOwn(LIVE, tab);
  const may = hasRole(vhost, "app");
  // One request returns a live tab's rows and the counts, so that they agree.
  const asked = may
    ? pathOf(["tasks"], { ...filters, ...(isLive ? { state, limit: PAGE, counts: true } : { limit: 0 }) })
    : pathOf(["task-counts"], { vhost, since: filters.since, until: filters.until });
  const first = useLive(asked);
  const counts = useLastCounts(pathOf([], filters), first);
  const tabs = Object.entries(TABS).map(([id, text]) => [id, text, html`<${StateCount} counts=${counts} state=${id} />`, html`<${StateIcon} of=${id} />`]);
  // Only a finished run has an error.
  const choose = (id) => setFields({ state: id === "finished" ? "" : id, ...(id !== "failed" && id !== "finished" && { error: "", cause: "" }) });
  const top = html`
    <${Heading} title="Tasks"><${Vhosts} vhost=${vhost} /><${TimeRangeSelector} since=${since} until=${filters.until} deploy=${deploy} all /><//>
    <${Tabs} label="Status" of=${[...tabs, ["finished", "All finished"]]} chosen=${tab} choose=${choose} />
  `;
  if (!may) return html`${top}<${StatsOnlyNotice} />`;
  const live = { ...filters, state, since: "", until: "" };
  const isFiltered = names.some((name) => name !== "until" && filters[name]);
  return html`
    ${top}
    <${Filters} value=${value} state=${state} isLive=${isLive} />
    <${TaskWithId} vhost=${vhost} text=${filters.text} />
    ${isLive
      ? html`<${LiveTasks} key=${pathOf([], live)} filters=${live} first=${first} empty=${`No ${isFiltered ? "matching " : ""}${tab} tasks.`} />`
      : html`<${Finished} filters=${{ ...filters, state }} counts=${counts} choose=${choose} />`}
  `;
}

function Filters({ value, state, isLive }) {
  const outcome = state === "succeeded" ? "success" : state;
  const choices = CHOICES.some(([id]) => id === outcome) ? CHOICES : [...CHOICES, [outcome, outcome]];
  const fields = { ...FIELDS, ...((!isLive || value("error")) && { error: "Error" }) };
  // On a phone, the fields after the first are folded away, unless one of them is in use.
  const isUsed = Object.keys(fields).some((name) => value(name));
  const [isOpen, setOpen] = useState(isUsed);
  useEffect(() => setOpen((before) => before || isUsed), [isUsed]);
  return html`<div class=${`filters search ${isOpen ? "" : "is-folded"}`}>
    <${Field} ...${SEARCH} rest=${300} value=${value("text")} change=${(next) => setFields({ text: next })} main />
    <button class="narrow" aria-expanded=${isOpen} onClick=${() => setOpen(!isOpen)}>Filters</button>
    ${Object.entries(fields).map(([name, label]) => html`<${Field}
      key=${name} label=${label} rest=${400} size="10" value=${value(name)} change=${(next) => setFields({ [name]: next, ...(name === "task" && { exact_task: "" }) })}
    />`)}
    <label class="field" hidden=${isLive}>
      <span>State</span>
      <select value=${outcome} onChange=${(event) => setFields({ state: event.target.value })}>
        ${choices.map(([id, word]) => html`<option key=${id} value=${id}>${word}</option>`)}
      </select>
    </label>
    ${Object.entries(LINKED).filter(([name]) => value(name).trim()).map(([name, label]) => html`<button
      key=${name} title="Remove this filter" onClick=${() => setFields({ [name]: "" })}
    >${label} <${Name} of=${value(name)} /> ×</button>`)}
  </div>`;
}

/** A link to the task whose ID is the search text, whatever its state. */
function TaskWithId({ vhost, text }) {
  const byId = useLive(/^\S{8,255}$/.test(text) ? pathOf(["tasks", text], { vhost }) : null, 10000).data;
  return html`<p class="note" hidden=${!byId || byId.state === "UNKNOWN"}>
    Found a ${byId?.is_workflow ? "workflow" : "task"} with this ID: <a href=${taskLink(vhost, text)}>open it</a>.
  </p>`;
}

function Finished({ filters, counts, choose }) {
  const [again, setAgain] = useState(null);
  const { vhost, text, state } = filters;
  const words = [...new Set(text.split(/\s+/))];
  const unfinished = state ? [] : Object.keys(LIVE).filter((id) => counts?.[id]);
  const empty = html`
    ${text ? `No runs contain ${words.length > 1 ? "all these words" : "this word"}. The search matches whole words in finished tasks.` : "No matching runs."}
    <span class="buttons" hidden=${!unfinished.length && words.length < 2}>
      ${unfinished.map((id) => html`<button key=${id} onClick=${() => choose(id)}>Show <${StateCount} counts=${counts} state=${id} /> ${id}</button>`)}
      ${words.length > 1 && words.slice(0, 6).map((word) => html`<button key=${` ${word}`} onClick=${() => setFields({ text: word })}>
        Search for <${Name} of=${word} />
      </button>`)}
    </span>`;
  return html`<div>
    <${Runs} filters=${filters} empty=${empty}>
      ${FAILED.test(state) && html`<button onClick=${() => setAgain(filters)}>Retry all…</button>`}
    <//>
    <${HistoryRetention} vhost=${vhost} since=${filters.since} state=${state} />
    ${again && html`<${RetryFailuresDialog} filters=${again} close=${() => setAgain(null)} />`}
  </div>`;
}
