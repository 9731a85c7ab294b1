// The Cluster page: nodes and their shards, and cluster-wide settings.

import { html, useState } from "./vendor/preact.js";
import { request, linkTo, hasRole, pathOf, setFields, useRoute, useLive } from "./live.js";
import { Count, Entry, RequestStatus, Heading, Name, Tabs, exact, share, span } from "./parts.js";
import { Table } from "./tables.js";
import { Confirm } from "./confirm.js";
import { Limits } from "./limits.js";
import { Audit, Users } from "./users.js";

const SHARDS_DRAWN = 32; // more shards would make the table unreadable

const TABS = {
  nodes: ["Nodes", Nodes], limits: ["Limits", Limits], policies: ["Policies", Policies], exchanges: ["Exchanges", Exchanges],
  users: ["Users", Users], audit: ["Audit log", Audit],
};
const ADMIN_TABS = ["users", "audit"];

export function Cluster() {
  const { query } = useRoute();
  const tabs = Object.entries(TABS).filter(([id]) => !ADMIN_TABS.includes(id) || hasRole("*", "admin"));
  const [tab, [, Shown]] = tabs.find(([id]) => id === query.get("tab")) ?? tabs[0];
  return html`
    <${Heading} title="Cluster" />
    <${Tabs} label="Cluster" of=${tabs.map(([id, [text]]) => [id, text])} chosen=${tab} choose=${(id) => setFields({ tab: id })} />
    <${Shown} key=${tab} />
  `;
}

// --- Nodes -----------------------------------------------------------------------------------

const LATE = 1000; // lag in log entries that triggers a warning; some lag is normal under load

function Nodes() {
  const [change, setChange] = useState(null);
  const { data, fault } = useLive("cluster/members");
  const { data: seen } = useLive("cluster/nodes");
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  const signs = (node) => seen?.nodes[node.node] ?? {};
  const shards = Object.entries(seen?.leaders ?? {});
  const leads = (node) => shards.filter(([, leader]) => leader === node.node).length;
  const lacks = (node, shard) => seen.nodes[seen.leaders[shard]]?.behind[shard]?.[node.node] ?? 0;
  const late = (node) => shards.reduce((most, [shard]) => Math.max(most, lacks(node, shard)), 0);
  const role = (node, shard, leader) => {
    if (leader === node.node) return ["is the leader", "●"];
    if (node.votes.includes(Number(shard))) return ["is a follower", "○"];
    return node.learns.includes(Number(shard)) ? ["is receiving a replica", "…"] : ["has no replica", ""];
  };
  const cells = (node) => html`<span class="shards">
    ${shards.slice(0, SHARDS_DRAWN).map(([shard, leader]) => {
      const [word, sign] = role(node, shard, leader);
      const behind = sign && lacks(node, shard);
      const text = `Shard ${shard}: ${node.node} ${word}${behind ? `, ${exact(behind)} ${behind === 1 ? "entry" : "entries"} behind` : ""}`;
      return html`<span key=${shard} class=${behind > LATE ? "warning" : ""} title=${text}>${sign}</span>`;
    })}
  </span>`;
  const rebuilds = seen?.rebuilds ?? [];
  const forks = new Map(Object.entries(seen?.forks ?? {}));
  const tolerated = seen?.failures_tolerated;
  const state = (node) => {
    const rebuild = rebuilds.find((each) => each.node === node.node);
    if (forks.has(node.node)) return html`<span class="word critical">forked</span>`;
    if (rebuild?.waiting) return html`<span class=${`word ${rebuild.is_routine ? "warning" : "critical"}`}>awaiting rebuild</span>`;
    if (rebuild && node.connected) return html`<span class="word warning">rebuilding</span>`;
    if (node.state !== "removed" && !node.connected) return html`<span class="word critical">disconnected</span>`;
    if (signs(node).aside) return html`<span class="word critical" title=${signs(node).aside}>standing aside</span>`;
    return html`<span class=${`word ${node.state === "member" ? "good" : "warning"}`}>${node.state}</span>`;
  };
  const columns = [
    { name: "Node", cell: (node) => html`<b><${Name} of=${node.node} /></b>` },
    { name: "State", cell: state },
    { name: "Address", cell: (node) => html`<code>${node.address}</code>`, rank: 3 },
    { name: "Version", cell: (node) => signs(node).version || "–", rank: 3 },
    { name: "Disk free", cell: (node) => percent(signs(node).disk_free), number: true, rank: 2 },
    { name: "Certificate expires in", cell: (node) => span(signs(node).certificate_left_s), number: true, rank: 3 },
    { name: "Shards led", rank: 2, cell: leads, number: true },
    { name: "Lag", cell: (node) => html`<${Count} of=${late(node)} />`, number: true, rank: 2 },
    { name: "Shards: ● leader, ○ follower", cell: cells, rank: 2 },
    {
      name: "", number: true,
      cell: (node) => hasRole("*", "admin") && html`
        ${node.state === "joining" && html`<button onClick=${() => setChange(["promote", node])}>Promote…</button>${" "}`}
        ${node.state === "member" && html`<button onClick=${() => setChange([node.drained ? "undrain" : "drain", node])}>${node.drained ? "Undrain…" : "Drain…"}</button>${" "}`}
        ${node.state !== "removed" && html`<button onClick=${() => setChange(["remove", node])}>Remove…</button>`}
      `,
    },
  ];
  const leaderless = shards.filter(([, leader]) => !leader).map(([shard]) => shard);
  // Transient notices go below the buttons, so that the buttons do not shift.
  return html`
    <${Table} label="Nodes" columns=${columns} rows=${data.nodes} id=${(node) => node.node} empty="The member list is not available yet." />
    ${hasRole("*", "admin") && html`<button onClick=${() => setChange(["add", { node: "" }])}>Add a node…</button>`}
    ${tolerated != null && html`<p class="faint">Node failures tolerated now: ${tolerated}</p>`}
    ${[...forks].map(([node, evidence]) => html`<p key=${node} class="fault">The cluster has forked: ${evidence}.</p>`)}
    ${rebuilds.map(({ node, waiting, is_routine: routine, shards_left: left }) => waiting
      ? html`<p key=${node} class=${routine ? "note" : "fault"}>The rebuild of ${node} ${routine ? "is pending" : "cannot start"}: ${waiting}.</p>`
      : html`<p key=${node} class="note">The rebuild of ${node} has ${left.length} ${left.length === 1 ? "shard" : "shards"} left to copy.</p>`)}
    ${leaderless.length > 0 && html`<p class="fault">
      There is no leader for ${leaderless.length === 1 ? "shard" : "shards"} ${leaderless.join(", ")}. The affected queues are unavailable.
    </p>`}
    ${data.moving.length > 0 && !rebuilds.length && html`<p class="note">
      ${data.moving.length === 1 ? "A shard is" : `${data.moving.length} shards are`} moving to other nodes: ${data.moving.join(", ")}.
    </p>`}
    ${change && html`<${ChangeNode} kind=${change[0]} node=${change[1]} close=${() => setChange(null)} />`}
  `;
}

const percent = (part) => (part == null ? "–" : share(part, 1));

const CHANGES = {
  add: ["Add a node?", "Add", "Start the node with --join first. It receives shard replicas and can vote once you promote it."],
  promote: ["Promote this node to a member?", "Promote", "The node will vote and host replicas like the other members."],
  drain: ["Drain this node?", "Drain", "Other nodes take over the shards that it leads. You can then stop it without interrupting clients. It will not lead any shard until you undrain it."],
  undrain: ["Undrain this node?", "Undrain", "The node will resume leading its share of the shards."],
  remove: ["Remove this node?", "Remove node", "Its shards move to other nodes. It can return only if you add it again. A node that has lost its disk need not be removed: start it with an empty one."],
};

function ChangeNode({ kind, node, close }) {
  const [wish, setWish] = useState({ node: node.node });
  const [title, button, text] = CHANGES[kind];
  const work = async () => {
    const { done } = await request(`cluster/${kind}`, { method: "POST", body: wish });
    return { text: done };
  };
  const removes = kind === "remove";
  return html`<${Confirm}
    title=${title} button=${button} danger=${removes} name=${removes ? node.node : ""}
    ready=${wish.node && (kind !== "add" || wish.address)} work=${work} close=${close}
  >
    <p>${text}</p>
    ${kind === "add"
      ? html`<${Entry} label="Name" value=${wish.node} change=${(node) => setWish({ ...wish, node })} />
          <${Entry} label="Peer address, such as 192.0.2.4:7651" value=${wish.address} change=${(address) => setWish({ ...wish, address })} />`
      : html`<p>Node <b><bdi>${node.node}</bdi></b></p>`}
  <//>`;
}

// --- Policies and exchanges ------------------------------------------------------------------

const NEW = { vhost: "/", name: "", pattern: "", apply_to: "queues", priority: 0, settings: { "delivery-limit": 10 } };

function Policies() {
  const [changing, setChanging] = useState(null);
  const { data, fault } = useLive("policies", 10000);
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  const columns = [
    { name: "Policy", cell: (policy) => html`<b><${Name} of=${policy.name} /></b>` },
    { name: "Virtual host", cell: (policy) => html`<${Name} of=${policy.vhost} />`, rank: 3 },
    { name: "Pattern", cell: (policy) => html`<code><${Name} of=${policy.pattern || "(all names)"} /></code>`, rank: 2 },
    { name: "Priority", cell: (policy) => policy.priority, number: true, rank: 2 },
    { name: "Settings", cell: (policy) => html`<code><${Name} of=${JSON.stringify(policy.settings)} /></code>` },
    {
      name: "", number: true,
      cell: (policy) => hasRole(policy.vhost, "operator") && html`<span class="buttons">
        <button onClick=${() => setChanging(policy)}>Edit…</button>
        <button class="danger" onClick=${() => setChanging({ ...policy, gone: true })}>Delete…</button>
      </span>`,
    },
  ];
  return html`
    <${Table}
      label="Policies" columns=${columns} rows=${data} id=${(policy) => JSON.stringify([policy.vhost, policy.name])}
      empty="No policies. A policy applies settings to all queues whose names match a pattern."
    />
    <button onClick=${() => setChanging(NEW)}>New policy…</button>
    ${changing && html`<${ChangePolicy} policy=${changing} close=${() => setChanging(null)} />`}
  `;
}

function ChangePolicy({ policy, close }) {
  const [wish, setWish] = useState({ ...policy, settings: JSON.stringify(policy.settings) });
  const work = async () => {
    const { pattern, apply_to } = wish;
    const path = pathOf(["policies", wish.vhost, wish.name]);
    if (policy.gone) {
      await request(path, { method: "DELETE" });
      return { text: `Policy ${wish.name} was deleted.` };
    }
    const body = { pattern, apply_to, priority: Number(wish.priority), settings: JSON.parse(wish.settings) };
    const { conflicts = [], warnings = [] } = await request(path, { method: "PUT", body });
    if (conflicts.length) return { text: `Policy ${wish.name} was saved.`, warnings };
    return { text: warnings[0] ?? `Policy ${wish.name} is now in effect.` };
  };
  if (policy.gone)
    return html`<${Confirm} title="Delete this policy?" button="Delete policy" danger name=${policy.name} work=${work} close=${close}>
      <p>The policy's settings immediately stop applying to all matching queues.</p>
    <//>`;
  return html`<${Confirm} title="Save this policy?" button="Save policy" ready=${wish.name} work=${work} close=${close}>
    ${[["name", "Name"], ["vhost", "Virtual host"], ["pattern", "Name pattern (regular expression)"], ["priority", "Priority"], ["settings", "Settings (JSON)"]].map(
      ([of, label]) => html`<${Entry}
        key=${of} label=${label} value=${wish[of]} change=${(text) => setWish({ ...wish, [of]: text })}
        disabled=${of === "name" && policy.name}
      />`,
    )}
  <//>`;
}

function Exchanges() {
  const { data, fault } = useLive("exchanges", 10000);
  const { data: bindings } = useLive("bindings", 10000);
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  const leads = ({ vhost, name }) => (bindings ?? []).filter((each) => each.vhost === vhost && each.exchange === name);
  const columns = [
    { name: "Exchange", cell: (exchange) => html`<${Name} of=${exchange.name || "(default)"} />` },
    { name: "Virtual host", cell: (exchange) => html`<${Name} of=${exchange.vhost} />`, rank: 3 },
    { name: "Type", cell: (exchange) => exchange.kind, rank: 2 },
    {
      name: "Bound to",
      cell: (exchange) =>
        exchange.name
          ? leads(exchange).slice(0, 10).map((each) => html`<div key=${JSON.stringify(each)}>
              ${each.queue
                ? html`<${Name} of=${each.queue} href=${linkTo(["queues", each.vhost, each.queue])} />`
                : html`exchange <${Name} of=${each.destination} />`}
              ${each.routing_key && html` <span class="faint">with routing key <${Name} of=${each.routing_key} /></span>`}
            </div>`)
          : html`<span class="faint">every queue, with its name as the routing key</span>`,
    },
  ];
  return html`<${Table} label="Exchanges" columns=${columns} rows=${data} id=${(each) => JSON.stringify([each.vhost, each.name])} />`;
}
