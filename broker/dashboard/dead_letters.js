// The Dead letters page: counts by queue, task and reason, with bulk actions.

import { html, useState } from "./vendor/preact.js";
import { linkTo, hasRole, pathOf, useRoute, useLive, vhostIn } from "./live.js";
import { Count, RequestStatus, Heading, Name, Time, exact } from "./parts.js";
import { Table } from "./tables.js";
import { MessageActionDialog, changesOf, phrase } from "./confirm.js";
import { reasonText } from "./messages.js";

export function Dead() {
  const { query } = useRoute();
  const [decision, setDecision] = useState(null);
  const vhost = vhostIn(query, "/");
  const { data, fault } = useLive(pathOf(["dead"], { vhost }), 5000);
  const others = (data?.vhosts ?? []).filter((other) => other !== vhost);
  const place = (group) => [group.queue, group.state, group.task].join("\n");
  const alike = new Map();
  for (const group of data?.groups ?? []) alike.set(place(group), (alike.get(place(group)) ?? 0) + 1);
  const buttons = (group) =>
    group.task && hasRole(vhost, "app") && html`<span class="buttons">
      ${changesOf({ name: group.queue }, group.state, true)
        .filter(([verb]) => verb !== "move")
        .map((change) => html`<button
          key=${change[0]}
          class=${change[0] === "delete" ? "danger" : ""}
          onClick=${() => setDecision({ group, change })}
        >${phrase(change[1], "")}…</button>`)}
    </span>`;
  // A dead letter does not carry its task's error, which is in the task history.
  const why = ({ reason, queue, task }) => html`<span class="dead-reason">
    <span title=${reasonText(reason)}>${(reason === "rejected" && queue === "celery.failed") || reason === "oversized" ? "failed" : reason}</span>
    ${["rejected", "oversized", "lost"].includes(reason) && task && hasRole(vhost, "app") && html`<a href=${linkTo(["failures"], { vhost, task, since: "all" })}>View errors</a>`}
  </span>`;
  const columns = [
    {
      name: "Task",
      cell: (group) => html`<${Name}
        of=${group.task || "not a task"}
        href=${linkTo(["queues", vhost, group.queue], { state: group.state, task: group.task })}
      /><div class="narrow">${why(group)}${buttons(group)}</div>`,
    },
    { name: "Messages", cell: (group) => html`<${Count} of=${group.count} />`, number: true },
    { name: "Reason", cell: why, rank: 2 },
    { name: "Original queue", cell: (group) => html`<${Name} of=${group.origin || group.queue} />`, rank: 2 },
    { name: "Queue", cell: (group) => html`<${Name} of=${group.queue} />`, rank: 3 },
    { name: "Newest", cell: (group) => html`<${Time} ms=${group.newest_ms} />`, rank: 2 },
    { name: "", cell: buttons, number: true, rank: 2 },
  ];
  return html`
    <${Heading} title="Dead letters">
      ${others.map((other) => html`<a key=${other} href=${linkTo(["dead"], { vhost: other })}>
        also in virtual host <bdi>${other}</bdi>
      </a>`)}
    <//>
    <${RequestStatus} fault=${fault} data=${data} />
    ${data && html`<${Table}
      label="Dead letters"
      columns=${columns}
      rows=${data.groups}
      id=${(group) => JSON.stringify([group.queue, group.state, group.task, group.reason, group.origin])}
      empty=${`No dead letters in virtual host ${vhost}.`}
    />`}
    ${data?.next && html`<p class="more">Only the first ${exact(data.looked)} dead letters are counted.</p>`}
    ${decision && html`<${MessageActionDialog}
      queue=${{ vhost, name: decision.group.queue }}
      state=${decision.group.state}
      filter=${{ task: decision.group.task }}
      ids=${[]}
      change=${decision.change}
      note=${alike.get(place(decision.group)) > 1 && "This task's messages were dead-lettered for several reasons. The action applies to all of them."}
      close=${() => setDecision(null)}
    />`}
  `;
}
