// The list of workflows: those that have failed, and unfinished chords, groups and chains.

import { html, useState } from "./vendor/preact.js";
import { LONG_MS, hasRole, pathOf, setFields, useLive, useRoute, vhostIn } from "./live.js";
import { ErrorText, Field, Heading, Name, RequestStatus, Time, errorText, exact, span } from "./parts.js";
import { breakable } from "./line_breaks.js";
import { StateBadge } from "./icons.js";
import { TimeRangeSelector, Vhosts, taskLink } from "./scope.js";
import { Table } from "./tables.js";
import { Gaps } from "./timeline.js";
import { CancelWorkflow } from "./workflow_status.js";

const LISTED = 20;
const LISTED_MAX = 200;
const STATES = [["", "All"], ["failed", "Failed"], ["open", "Open"]];

export function Workflows() {
  const { query } = useRoute();
  const vhost = vhostIn(query);
  const [name, state, period] = ["name", "state", "since"].map((key) => query.get(key) ?? "");
  const since = period === "all" ? "" : period;
  if (!hasRole(vhost, "app"))
    return html`<${Heading} title="Workflows"><${Vhosts} vhost=${vhost} /><//>
      <p class="empty">Viewing workflows requires the app role.</p>`;
  return html`
    <${Heading} title="Workflows">
      <div class="filters">
        <${Vhosts} vhost=${vhost} />
        <${Field} label="Name" value=${name} change=${(text) => setFields({ name: text })} rest=${400} placeholder="name or *part*" main />
        <div class="segments" role="group" aria-label="State">${STATES.map(([id, text]) => html`<button
          key=${id} aria-pressed=${id === state} onClick=${() => setFields({ state: id })}
        >${text}</button>`)}</div>
        <${TimeRangeSelector} since=${since || "all"} all />
      </div>
    <//>
    <${WorkflowList} key=${vhost} vhost=${vhost} filters=${{ name: name.trim(), state, since }} />
  `;
}

function WorkflowList({ vhost, filters }) {
  const [limit, setLimit] = useState(LISTED);
  const [toCancel, setToCancel] = useState(null);
  const view = pathOf(["workflows"], { vhost, ...filters });
  const { data, fault } = useLive(pathOf(["workflows"], { vhost, limit, ...filters }), 5000, { view, within: LONG_MS, share: 30 });
  if (!data) return html`<div><${RequestStatus} fault=${fault} /></div>`;
  const noMatch = (filters.name || filters.since) && "No workflows match the filters. A name must be a full or short task name, or a pattern such as *part*.";
  const columns = [
    {
      name: "Workflow",
      cell: (each) => html`<div class="workflow">
        <${Name} of=${each.name || each.id} isTask=${Boolean(each.name)} href=${taskLink(vhost, each.id)} />
        <${Subject} of=${each} />
        <span class="faint">${each.kind}<span class="narrow-inline">, ${ageOf(each, data)}</span></span>
      </div>`,
    },
    { name: "Age", number: true, rank: 2, cell: (each) => ageOf(each, data) },
    { name: "Progress", cell: (each) => html`<${Progress} of=${each} />` },
    { name: "State", rank: 3, cell: (each) => html`<${StateBadge} of=${each.state} />` },
    { name: "Waiting for", wraps: true, cell: (each) => html`<bdi>${breakable(each.waits_for)}</bdi>` },
    { name: "Actions", cell: (each) => html`<button class="danger" aria-label=${`Cancel ${each.name || each.id}`} onClick=${() => setToCancel(each.workflow_id)}>Cancel…</button>` },
  ];
  return html`<div class="story workflows">
    <${RequestStatus} fault=${fault} data=${data} />
    <section hidden=${!data.failed?.length && (noMatch ? filters.state === "open" : filters.state !== "failed")}>
      <h2>Recently failed</h2>
      <${Table} label="Failed workflows" columns=${failedColumns(vhost)} rows=${data.failed ?? []} id=${(each) => each.id} empty=${noMatch || "No failed workflows were found."} />
    </section>
    <section hidden=${filters.state === "failed"}>
      <h2>Open</h2>
      <${Table} label="Open workflows" columns=${columns} rows=${data.workflows} id=${(each) => each.workflow_id} empty=${noMatch || "No open workflows were found."} />
    </section>
    <p class="more" hidden=${!data.has_more && !data.has_more_failed}>
      There may be more. ${limit < LISTED_MAX && html`<button onClick=${() => setLimit(Math.min(LISTED_MAX, 4 * limit))}>Show more</button>`}
    </p>
    <${Gaps} of=${data.gaps} />
    <p class="more">A chord with no queued or running part is listed only with RaftMQ's result backend.</p>
    ${toCancel && html`<${CancelWorkflow} id=${toCancel} vhost=${vhost} close=${() => setToCancel(null)} />`}
  </div>`;
}

const failedColumns = (vhost) => [
  { name: "Workflow", cell: (each) => html`<div class="workflow">
    <${Name} of=${each.name} isTask href=${taskLink(vhost, each.step.task_id)} /><${Subject} of=${each} /><span class="faint"><${Name} of=${each.workflow_id} /></span>
  </div>` },
  { name: "Failed", cell: ({ step }) => html`<${Time} ms=${step.ended_ms} />` },
  { name: "Step", rank: 2, cell: ({ step }) => html`<${Name} of=${step.task} />` },
  { name: "Error", wraps: true, cell: ({ step }) => html`<span class="error"><${ErrorText} of=${errorText(step)} /></span>` },
];

/** The tenant and the identifiers, which tell the runs of one pipeline apart. */
const Subject = ({ of: { key, identifiers } }) => html`<span class="subject" hidden=${!key && !identifiers.length}>
  ${key && html`<span>Tenant <b><bdi>${key}</bdi></b></span>`}${identifiers.map((text, at) => html`<code key=${at}>${text}</code>`)}
</span>`;

const ageOf = ({ started_ms }, { now_ms }) => span(started_ms && (now_ms - started_ms) / 1000);

function Progress({ of: { finished, failed, size, is_exact, is_failed_exact } }) {
  const width = (count) => ({ width: `${(100 * count) / Math.max(1, size)}%` });
  const bound = is_exact ? "" : "+";
  return html`<div class="workflow" title=${is_exact && is_failed_exact ? undefined : "Some runs were not found, so more may have finished or failed."}>
    <span>${exact(finished)} of ${exact(size)}${bound}${failed > 0 && html` <span class="error">${exact(failed)}${is_failed_exact ? "" : "+"} failed</span>`}</span>
    <span class="meter" aria-hidden="true"><i class="is-good" style=${width(finished - failed)}></i><i class="is-critical" style=${width(failed)}></i></span>
  </div>`;
}
