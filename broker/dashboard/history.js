// The table of finished runs, newest first, and the search box that leads to it.

import { html, useState } from "./vendor/preact.js";
import { linkTo } from "./live.js";
import { RequestStatus, Name, Time, duration, errorText, exact } from "./parts.js";
import { StateBadge } from "./icons.js";
import { keyColumn } from "./live_tasks.js";
import { taskLink, workerLink } from "./scope.js";
import { Table } from "./tables.js";
import { RetryTaskDialog } from "./task_actions.js";
import { SearchSummary, useSearch } from "./task_search.js";
import { RetrySelected, SelectionButton, useSelection } from "./task_selection.js";

/** A table of matching runs. rows: the page size. children: extra buttons. empty: text for no matches. */
export function Runs({ filters, rows = 50, empty, children }) {
  const search = useSearch("history", filters, rows);
  const { rows: runs, next, left, isBusy, fault, at_ms, more } = search;
  const [retried, setRetried] = useState(null);
  const [selected, setSelected] = useState(null);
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
    { name: "State", cell: (run) => html`<${StateBadge} of=${run.state} /><div class="narrow faint"><${Time} ms=${run.ended_ms} /></div>` },
    { name: "Wait time", number: true, rank: 3, cell: (run) => duration(run.waited_s) },
    { name: "Run time", number: true, rank: 2, cell: (run) => duration(run.ran_s) },
    { name: "Queue", rank: 4, cell: (run) => html`<${Name} of=${run.queue} />` },
    runs.some((run) => run.key) && keyColumn(vhost),
    { name: "Worker", rank: 4, cell: (run) => run.worker && html`<${Name} of=${run.worker} href=${workerLink(vhost, run.worker)} />` },
    runs.some((run) => run.can_run_again) && {
      name: "Actions",
      number: true,
      rank: 2,
      cell: (run) => run.can_run_again && html`<button onClick=${() => setRetried(run)}>Retry…</button>`,
    },
  ].filter(Boolean);
  const places = new Map(runs.map((run, i) => [run, i]));
  const selection = useSelection(runs, (run) => places.get(run), (run) => run.can_run_again, useState(null), at_ms);
  const continueButton = next && !isBusy && html`<button onClick=${more}>${fault ? "Try again" : runs.length ? "Show older runs" : "Continue searching"}</button>`;
  return html`<div class="runs">
    <${SearchSummary} search=${search} noun="run" prefix="Latest ">
      <${SelectionButton} of=${selection} verb="Retry" open=${setSelected} />${children}
    <//>
    <${RequestStatus} fault=${fault} data=${runs} />
    <div>${(runs.length > 0 || !next) && html`<${Table}
      label="Runs" columns=${columns} rows=${runs} ...${selection.table} view=${`${at_ms} ${runs.length}`} empty=${empty}
    />`}</div>
    <p class="more">${continueButton} ${continueButton && left > 0 && runs.length < rows && `${exact(left)} older runs have not been searched.`}</p>
    ${selected && html`<${RetrySelected} ...${selected} vhost=${vhost} close=${() => setSelected(null)} />`}
    ${retried && html`<${RetryTaskDialog} task=${retried} vhost=${vhost} close=${() => setRetried(null)} />`}
  </div>`;
}

export const SEARCH = { label: "Search tasks by argument, name, error or ID", placeholder: "4711, KeyError, …", maxlength: 500 };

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
