// The Workers page: Celery workers and their running tasks, former workers, and other clients.

import { html, useState } from "./vendor/preact.js";
import { request, linkTo, hasRole, setFields, useRoute, useLive, vhostIn } from "./live.js";
import { RequestStatus, Field, Heading, Name, ago, exact, plural } from "./parts.js";
import { LostWorkers } from "./lost_workers.js";
import { processesOf } from "./processes.js";
import { workerLink } from "./scope.js";
import { Table } from "./tables.js";
import { Confirm } from "./confirm.js";

const TASKS = 3; // maximum number of running tasks listed per worker

export function Workers() {
  const { query } = useRoute();
  const [ending, setEnding] = useState(null);
  const { data, fault } = useLive("sessions");
  const wanted = (query.get("filter") ?? "").toLowerCase();
  const textOf = ({ name, place, vhosts, info, sessions }) =>
    JSON.stringify([name, place, vhosts, info, sessions.map((each) => each.client)]).toLowerCase();
  const found = processesOf(data ?? []).filter((each) => textOf(each).includes(wanted));
  const workers = found.filter((each) => each.isWorker);
  const others = found.filter((each) => !each.isWorker);
  const state = (each) =>
    each.unresponsive
      ? html`<span class="word warning" title="It keeps its tasks, for 75 s by default, and gets no new ones. If its machine is down, disconnect it.">unresponsive</span>`
      : each.connected && each.info.stopping
      ? html`<span class="word warning">shutting down</span>`
      : each.connected
      ? html`<span class="word good">connected</span>`
      : html`<span class="word warning" title="Its messages are requeued if it does not reconnect within its grace period.">disconnected</span>`;
  const process = { name: "Process", cell: ({ place }) => html`<${Name} of=${place} />`, rank: 2 };
  const vhosts = { name: "Virtual host", cell: (each) => html`<${Name} of=${each.vhosts.join(", ")} />`, rank: 3 };
  const end = {
    name: "", number: true,
    cell: (each) => each.vhosts.every((vhost) => hasRole(vhost, "operator")) && html`<button onClick=${() => setEnding(each)}>Disconnect…</button>`,
  };
  // Reserve space for the worker's full concurrency, so that the rows below do not shift.
  const running = ({ vhosts: [vhost], info }) => info.worker
    ? html`<div class="lines" style=${{ "--lines": Math.min(info.slots ?? 1, TASKS + 1) }}>
        ${(info.tasks ?? []).slice(0, TASKS).map(([id, name, since]) => html`<div key=${id}>
          <${Name} isTask of=${name} href=${linkTo(["tasks"], { id, vhost })} /> <span class="faint">for ${ago(since)}</span>
          ${info.hung?.some?.((run) => run?.task_id === id) && html`${" "}<span class="word warning">may be hung</span>`}
        </div>`)}
        ${info.running > TASKS && html`<span class="faint">and ${exact(info.running - TASKS)} more</span>`}
        ${!info.running && html`<span class="faint">idle</span>`}
      </div>`
    : html`<span class="faint" title="The worker has just started.">not reported</span>`;
  const title = ({ name, place, sessions }) => {
    const own = sessions.findLast((each) => each.info.worker === name);
    const isShared = own && data.some((each) => each.info.worker === name && each.connected && each !== own);
    return html`<b><${Name} of=${name} href=${own && workerLink(own.vhost, name, isShared ? own.id : null)} /></b>
      <div class="faint" hidden=${!isShared}>${isShared && html`<${Name} of=${`session ${own.id} on ${place}`} />`}</div>`;
  };
  const ofWorkers = [
    { name: "Worker", cell: title },
    { name: "State", cell: state, rank: 2 },
    { name: "Running", cell: running },
    { name: "Busy", cell: ({ info }) => (info.worker ? `${info.running} of ${info.slots}` : "–"), number: true, rank: 2 },
    { name: "Reserved", cell: ({ info }) => exact(info.reserved ?? 0), number: true, rank: 3 },
    { ...process, rank: 3 },
    end,
  ];
  const ofOthers = [
    { name: "Client", cell: (each) => html`<${Name} of=${each.name} />` },
    { name: "State", cell: state },
    process,
    vhosts,
    { name: "User", cell: (each) => html`<${Name} of=${each.users.join(", ")} />`, rank: 3 },
    { name: "Node", cell: (each) => each.nodes.join(", "), rank: 2 },
    end,
  ];
  return html`
    <${Heading} title="Workers">
      <${Field} label="Filter" value=${query.get("filter") ?? ""} change=${(text) => setFields({ filter: text })} main />
    <//>
    <${RequestStatus} fault=${fault} data=${data} />
    ${data && html`
      <${Table}
        label="Workers" columns=${ofWorkers} rows=${workers} id=${(each) => each.id}
        empty=${wanted ? "No matching workers." : "No Celery workers are connected."}
      />
      <${LostWorkers} vhost=${vhostIn(query)} wanted=${wanted} />
      <details open=${!workers.length}>
        <summary>Other clients (${exact(others.length)})</summary>
        <${Table} label="Other clients" columns=${ofOthers} rows=${others} id=${(each) => each.id} empty="No other clients." />
      </details>
    `}
    ${ending && html`<${End} process=${ending} close=${() => setEnding(null)} />`}
  `;
}

function End({ process, close }) {
  const { name, sessions } = process;
  const work = async ({ stopped }) => {
    let done = 0;
    for (const { id } of sessions) {
      if (stopped()) break;
      await request(`sessions/${id}`, { method: "DELETE" });
      done += 1;
    }
    return { text: `Closed ${plural(done, "session")} of ${name}.` };
  };
  return html`<${Confirm} title="Disconnect this client?" button="Disconnect" danger name=${name} work=${work} close=${close}>
    <p>
      Its unacknowledged messages are redelivered to other consumers. If the client is still running, it will reconnect, and those tasks may run twice.
    </p>
  <//>`;
}
