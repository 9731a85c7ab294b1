// The task history: finished runs, newest first, with search and filters.
//
// The node searches for a limited time and returns its matches so far, possibly none, with a cursor.
// The page keeps requesting until it has a screenful of rows. The list does not refresh automatically.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { request, hasRole, linkTo, pathOf, setFields, useRoute, useLive, vhostIn } from "./live.js";
import { RequestStatus, Field, Heading, Name, Time, duration, errorText, exact, plural } from "./parts.js";
import { StateBadge } from "./icons.js";
import { RetryFailuresDialog } from "./retry.js";
import { STATES } from "./stats.js";
import { HistoryRetention, StatsOnlyNotice, TimeRangeSelector, Vhosts, taskLink, useDeploys } from "./scope.js";
import { Table } from "./tables.js";

const INITIAL_SEARCH = { runs: [], next: [], left: 0, most: 0, isBusy: true, fault: null };

/** Search the history. Returns {runs, next, left, most (peak of `left`), isBusy, fault, more, stop, refresh}. */
function useSearch(filters, rows) {
  const path = pathOf([], filters);
  const [found, setFound] = useState({ ...INITIAL_SEARCH, path });
  const end = useRef(null);
  const search = async (from) => {
    end.current?.abort();
    const { signal } = (end.current = new AbortController());
    const wanted = from.runs.length + rows;
    let now = { ...from, path, isBusy: true, fault: null };
    try {
      while (now.next && now.runs.length < wanted) {
        setFound(now);
        const page = await request(pathOf(["history"], { ...filters, after: now.next.join(), limit: wanted - now.runs.length }), { signal });
        now = { ...now, runs: [...now.runs, ...page.runs], next: page.next, left: page.left, most: Math.max(now.most, page.left) };
        if (signal.aborted) return;
      }
      setFound({ ...now, isBusy: false });
    } catch (fault) {
      if (!signal.aborted) setFound({ ...now, isBusy: false, fault });
    }
  };
  const refresh = () => search({ ...INITIAL_SEARCH, at_ms: Date.now() });
  useEffect(() => {
    refresh();
    return () => end.current.abort();
  }, [path]);
  const stop = () => {
    end.current.abort();
    setFound((before) => ({ ...before, isBusy: false }));
  };
  return { ...(found.path === path ? found : INITIAL_SEARCH), more: () => search(found), stop, refresh };
}

const stateOf = ({ state }) => html`<${StateBadge} of=${state}>${STATES[state] ?? state}<//>`;

/** A table of matching runs. rows: the page size. children: extra buttons. empty: text for no matches. */
export function Runs({ filters, rows = 50, empty, children }) {
  const { runs, next, left, most, isBusy, fault, at_ms, more, stop, refresh } = useSearch(filters, rows);
  const { vhost } = filters;
  const columns = [
    { name: "Finished", rank: 2, cell: (run) => html`<${Time} ms=${run.ended_ms} />` },
    {
      name: "Task",
      wraps: true,
      cell: (run) => html`<div class="run">
        <${Name} of=${run.task} href=${taskLink(vhost, run.task_id)} />
        <bdi class="mono" title=${run.arguments}>${run.arguments}</bdi>
        ${errorText(run) && html`<bdi class="why" title=${errorText(run)}>${errorText(run)}</bdi>`}
      </div>`,
    },
    { name: "State", cell: (run) => html`${stateOf(run)}<div class="narrow faint"><${Time} ms=${run.ended_ms} /></div>` },
    { name: "Wait time", number: true, rank: 3, cell: (run) => duration(run.waited_s) },
    { name: "Run time", number: true, rank: 2, cell: (run) => duration(run.ran_s) },
    { name: "Queue", rank: 4, cell: (run) => html`<${Name} of=${run.queue} />` },
    { name: "Worker", rank: 3, cell: (run) => run.worker && html`<${Name} of=${run.worker} />` },
  ];
  const places = new Map(runs.map((run, i) => [run, i]));
  const continueButton = next && !isBusy && html`<button onClick=${more}>${fault ? "Try again" : runs.length ? "Show older runs" : "Continue searching"}</button>`;
  return html`<div class="runs">
    <div class="buttons summary" hidden=${Boolean(fault) && !runs.length}>
      ${isBusy
        ? html`<progress key="bar" aria-label="Searching" ...${most > left ? { max: most, value: most - left } : {}}></progress>
            <span key="text" class=${left ? "" : "waiting"}>Searching${left > 0 ? `: ${plural(left, "run")} left` : "…"}</span>
            <button key="stop" onClick=${stop}>Stop</button>`
        : html`<span key="found">${next ? "Latest " : ""}${plural(runs.length, "run")}, as of <${Time} ms=${at_ms} />.</span>
            <button key="refresh" onClick=${refresh}>Refresh</button>`}
      <span key="more" class="buttons">${runs.length > 0 && children}</span>
    </div>
    <${RequestStatus} fault=${fault} data=${runs} />
    <div>${(runs.length > 0 || !next) && html`<${Table}
      label="Runs" columns=${columns} rows=${runs} id=${(run) => places.get(run)} view=${`${at_ms} ${runs.length}`} empty=${empty}
    />`}</div>
    <p class="more">${continueButton} ${continueButton && left > 0 && runs.length < rows && `${exact(left)} older runs have not been searched.`}</p>
  </div>`;
}

const FIELDS = { task: "Task", queue: "Queue", worker: "Worker", error: "Error" };
/** Filters that are set only by links from other pages. */
const LINKED = { exact_task: "Task", cause: "Cause", key: "Fairness key", task_id: "ID", root_id: "Workflow", group_id: "Group" };
const CHOICES = [["", "any"], ["failed", "failed, rejected or lost"], ...Object.entries(STATES)];
const FAILED = /^((failed|failure|rejected|lost),?)+$/;
const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;

export const SEARCH = { label: "Search tasks by argument, name, error or ID", placeholder: "4711, KeyError, …", maxlength: 500 };

export function History() {
  const { query } = useRoute();
  const [again, setAgain] = useState(null);
  const vhost = vhostIn(query);
  const [deploy] = useDeploys(vhost);
  const value = (name) => query.get(name) ?? "";
  const since = value("since") || "all";
  const names = ["text", "state", "until", ...Object.keys(FIELDS), ...Object.keys(LINKED)];
  const filters = { vhost, since: since === "all" ? "" : since, ...Object.fromEntries(names.map((name) => [name, value(name).trim()])) };
  const { text, state } = filters;
  const may = hasRole(vhost, "app");
  // Unfinished tasks are not in the history, so also look the text up as a task ID.
  const byId = useLive(may && /^\S{8,255}$/.test(text) ? pathOf(["tasks", text], { vhost }) : null, 10000).data;
  if (!may) return html`<${Heading} title="Tasks"><${Vhosts} vhost=${vhost} /><//><${StatsOnlyNotice} />`;
  const isKnown = byId && byId.state !== "UNKNOWN";
  const words = [...new Set(text.split(/\s+/))];
  const empty = text
    ? html`No runs contain ${words.length > 1 ? "all these words" : "this word"}. The search matches whole words in finished tasks.
        ${words.length > 1 && html`<span class="buttons">${words.slice(0, 6).map((word) => html`<button key=${word} onClick=${() => setFields({ text: word })}>
          Search for <${Name} of=${word} />
        </button>`)}</span>`}`
    : "No matching runs.";
  const choices = CHOICES.some(([id]) => id === state) ? CHOICES : [...CHOICES, [state, state]];
  return html`
    <${Heading} title="Tasks"><${Vhosts} vhost=${vhost} /><${TimeRangeSelector} since=${since} until=${filters.until} deploy=${deploy} all /><//>
    <div class="filters search">
      <${Field} ...${SEARCH} rest=${300} value=${value("text")} change=${(next) => setFields({ text: next })} main />
      <label class="field">
        <span>State</span>
        <select value=${state} onChange=${(event) => setFields({ state: event.target.value })}>
          ${choices.map(([id, word]) => html`<option key=${id} value=${id}>${word}</option>`)}
        </select>
      </label>
      ${Object.entries(FIELDS).map(([name, label]) => html`<${Field}
        key=${name} label=${label} rest=${400} size="12" value=${value(name)} change=${(next) => setFields({ [name]: next, ...(name === "task" && { exact_task: "" }) })}
      />`)}
      ${Object.entries(LINKED).filter(([name]) => filters[name]).map(([name, label]) => html`<button
        key=${name} title="Remove this filter" onClick=${() => setFields({ [name]: "" })}
      >${label} <${Name} of=${filters[name]} /> ×</button>`)}
    </div>
    <p class="note" hidden=${!isKnown && !(byId && UUID.test(text))}>
      ${isKnown ? "Found a task with this ID" : "This may be the ID of a group, or of a task that has not been sent yet"}: <a href=${taskLink(vhost, text)}>open it</a>.
    </p>
    <${Runs} filters=${filters} empty=${empty}>
      ${FAILED.test(state) && html`<button onClick=${() => setAgain(filters)}>Retry all…</button>`}
    <//>
    <${HistoryRetention} vhost=${vhost} />
    ${again && html`<${RetryFailuresDialog} filters=${again} close=${() => setAgain(null)} />`}
  `;
}

/** The task search box shown on other pages. */
export function Search({ vhost }) {
  const find = (event) => {
    event.preventDefault();
    location.hash = linkTo(["tasks"], { vhost, text: new FormData(event.target).get("text").trim() });
  };
  return html`<form class="find" role="search" onSubmit=${find}>
    <input type="search" name="text" aria-label=${SEARCH.label} placeholder=${SEARCH.label} maxlength=${SEARCH.maxlength} data-main="form" autocomplete="off" />
    <button>Search</button>
  </form>`;
}
