// Admin pages: users and roles, the security switch, and the audit log.

import { html, useState } from "./vendor/preact.js";
import { ROLES, request, loadUser, pathOf, useLive } from "./live.js";
import { Entry, RequestStatus, Name, Time, exact, plural } from "./parts.js";
import { Table } from "./tables.js";
import { Confirm } from "./confirm.js";

export function Users() {
  const [[Change, user], setChange] = useState([]);
  const { data, fault } = useLive("users", 5000);
  const { data: security } = useLive("security", 5000);
  if (!data || !security) return html`<${RequestStatus} fault=${fault} />`;
  const columns = [
    { name: "User", cell: (each) => html`<b><${Name} of=${each.name} /></b>` },
    {
      name: "Roles",
      cell: ({ grants }) => Object.entries(grants).map(([vhost, role]) => html`<div key=${vhost}>
        ${role} <span class="faint">${vhost === "*" ? "in all virtual hosts" : html`in <bdi>${vhost}</bdi>`}</span>
      </div>`),
    },
    { name: "Old password valid until", cell: (each) => html`<${Time} ms=${each.old_until_ms} />`, rank: 3 },
    {
      name: "", number: true,
      cell: (each) => html`<span class="buttons">
        <button onClick=${() => setChange([ChangeUser, each])}>Edit…</button>
        <button class="danger" onClick=${() => setChange([DeleteUser, each])}>Delete…</button>
      </span>`,
    },
  ];
  return html`
    <div class=${`heading note ${security.on ? "" : "warning"}`}>
      <span>${security.on ? "Security is on: clients must log in." : security.required_by?.length
        ? `Security is off: only remote clients of ${security.required_by.join(", ")} must log in. All others have full access.`
        : "Security is off: anyone who can reach a node can use it."}</span>
      <button onClick=${() => setChange([Security])}>Turn security ${security.on ? "off" : "on"}…</button>
    </div>
    <${Table} label="Users" columns=${columns} rows=${data} id=${(each) => each.name} empty="No users." />
    <button onClick=${() => setChange([ChangeUser])}>Add a user…</button>
    ${Change && html`<${Change} user=${user} security=${security} close=${() => setChange([])} />`}
  `;
}

function ChangeUser({ user, close }) {
  const [name, setName] = useState(user?.name ?? "");
  const [password, setPassword] = useState("");
  const [roles, setRoles] = useState(Object.entries(user?.grants ?? {}));
  const work = async () => {
    const grants = Object.fromEntries(roles.filter(([vhost, role]) => vhost && role));
    for (const vhost of Object.keys(user?.grants ?? {})) grants[vhost] ??= null;
    const body = { grants, password: password || undefined };
    if (user) await request(pathOf(["users", name]), { method: "PUT", body });
    else await request("users", { method: "POST", body: { ...body, name } });
    return { text: `User ${name} ${user ? "was updated" : "was added"}.` };
  };
  const rows = [...roles, ["", "app"]]; // the blank last row adds a virtual host
  const put = (i, pair) => setRoles(Object.assign([...roles], { [i]: pair }));
  return html`<${Confirm}
    title=${user ? "Update this user?" : "Add a user?"} button=${user ? "Update user" : "Add user"}
    ready=${name && (user || password)} work=${work} close=${close}
  >
    <${Entry} label="Name" value=${name} change=${setName} disabled=${Boolean(user)} />
    <${Entry}
      label=${user ? "New password (leave blank to keep)" : "Password"}
      type="password" autocomplete="new-password" value=${password} change=${setPassword}
    />
    ${rows.map(([vhost, role], i) => html`<div class="filters" key=${i}>
      <${Entry} label="Virtual host, or * for all" value=${vhost} change=${(text) => put(i, [text, role])} />
      <label class="field"><span>Role</span>
        <select value=${role} onChange=${(event) => put(i, [vhost, event.target.value])}>
          ${["", ...ROLES].map((each) => html`<option key=${each} value=${each}>${each || "none"}</option>`)}
        </select>
      </label>
    </div>`)}
  <//>`;
}

function DeleteUser({ user, close }) {
  const work = async () => {
    await request(pathOf(["users", user.name]), { method: "DELETE" });
    return { text: `User ${user.name} was deleted.` };
  };
  return html`<${Confirm} title="Delete this user?" button="Delete user" danger name=${user.name} work=${work} close=${close}>
    <p>Clients logged in as this user will be disconnected immediately.</p>
  <//>`;
}

const SHOWN = 20;

/** The dialog that turns security on or off. It lists the clients and nodes that would be locked out. */
function Security({ security: { on, sessions, nodes, required_by }, close }) {
  const lacking = Object.entries(nodes).filter(([, lacks]) => lacks === null || lacks.length);
  const isReady = on || !(sessions.length + lacking.length);
  const work = async () => {
    await request("security", { method: "POST", body: { on: !on, force: !isReady } });
    await loadUser().catch(() => {}); // shows the login form if one is now required
    return { text: `Security is ${on ? "off" : "on"}.` };
  };
  return html`<${Confirm}
    title=${`Turn security ${on ? "off" : "on"}?`} button=${isReady ? `Turn ${on ? "off" : "on"}` : "Turn on and disconnect them"}
    danger=${on || !isReady} work=${work} close=${close}
  >
    <p>${on
      ? required_by?.length
        ? `Only remote clients of ${required_by.join(", ")} will have to log in. All others will have full access.`
        : "Anyone who can reach a node will have full access."
      : isReady
        ? "All clients and nodes are ready. You may be asked to log in."
        : "These clients and nodes are not ready and would be disconnected:"}</p>
    ${!isReady && html`<ul>
      ${lacking.map(([node, lacks]) => html`<li key=${node}>
        Node <b>${node}</b> ${lacks ? `is missing ${lacks.join(", ")}` : "did not respond"}
      </li>`)}
      ${sessions.slice(0, SHOWN).map(({ id, client, user, why }) => html`<li key=${id}>
        <bdi>${client.name || `${client.hostname}:${client.pid}`}</bdi>, user <bdi>${user}</bdi>: ${why}
      </li>`)}
      ${sessions.length > SHOWN && html`<li>and ${plural(sessions.length - SHOWN, "more client")}</li>`}
    </ul>`}
  <//>`;
}

export function Audit() {
  const actor = ({ user, address, node }) =>
    user ? html`<${Name} of=${user} />` : html`<span class="faint">${address ? "anonymous" : `node ${node}`}</span>`;
  const { data, fault } = useLive("audit", 10000);
  if (!data) return html`<${RequestStatus} fault=${fault} />`;
  const columns = [
    { name: "Time", cell: (each) => html`<${Time} ms=${Date.parse(each.at)} />` },
    { name: "User", cell: actor },
    { name: "Action", cell: (each) => each.did },
    { name: "Details", cell: (each) => html`<code><${Name} of=${JSON.stringify(each.what)} /></code>`, rank: 2 },
    { name: "Outcome", cell: (each) => html`<${Name} of=${each.outcome} />`, rank: 2 },
    { name: "From", cell: (each) => each.address, rank: 3 },
    { name: "Node", cell: (each) => each.node, rank: 3 },
  ];
  return html`
    <p class="faint">The last ${exact(data.length)} changes across all nodes, including rejected attempts.</p>
    <${Table}
      label="Audit log" columns=${columns} rows=${data.map((each, i) => ({ ...each, key: data.length - i }))}
      id=${(each) => each.key} empty="No audit records yet."
    />
  `;
}
