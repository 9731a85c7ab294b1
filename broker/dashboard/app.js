// The application shell: navigation, login, connection loss and keyboard shortcuts.

import { html, render, useEffect, useState } from "./vendor/preact.js";
import { request, loadUser, updateConnection, hasRole, here, learnVhosts, linkTo, useRoute, useConnection, useLive } from "./live.js";
import { revealBidiControls } from "./bidi.js";
import { showFullNamesOnFocus } from "./short_names.js";
import { breakable } from "./line_breaks.js";
import { Dialog, Heading, Time, ago } from "./parts.js";
import { SectionPages, Sections } from "./navigation.js";
import { Overview } from "./overview.js";
import { Queue, Queues } from "./queues.js";
import { Message } from "./messages.js";
import { Dead } from "./dead_letters.js";
import { Tenants } from "./keys.js";
import { Failures } from "./failures.js";
import { Scheduled, Tasks } from "./tasks.js";
import { Workflows } from "./workflows.js";
import { Worker } from "./worker.js";
import { Workers } from "./workers.js";
import { Locks } from "./locks.js";
import { Cluster } from "./cluster.js";

/** The navigation. Each page is [path, name, component], and a section opens its first page. */
const SECTIONS = [
  { name: "Overview", icon: "overview", pages: [["", "Overview", Overview]] },
  {
    name: "Tasks",
    icon: "tasks",
    pages: [
      ["tasks", "Task list", Tasks],
      ["failures", "Failures", Failures],
      ["workflows", "Workflows", Workflows],
      ["schedule", "Schedule", Scheduled],
    ],
  },
  { name: "Queues", icon: "queues", pages: [["queues", "All queues", Queues], ["tenants", "Tenants", Tenants], ["dead", "Dead letters", Dead]] },
  { name: "Workers", icon: "workers", pages: [["workers", "Workers", Workers]] },
  { name: "Cluster", icon: "cluster", pages: [["cluster", "Nodes and settings", Cluster], ["locks", "Locks and caches", Locks]] },
];
const PAGES = SECTIONS.flatMap((section) => section.pages);

function Page({ parts, query }) {
  const [first = "", vhost, name, id] = parts;
  if (first === "queues" && id) return html`<${Message} key=${parts.join()} vhost=${vhost} name=${name} id=${id} />`;
  if (first === "queues" && name) return html`<${Queue} key=${parts.join()} vhost=${vhost} name=${name} />`;
  if (first === "workers" && name) return html`<${Worker} key=${parts.join()} vhost=${vhost} name=${name} session=${query.get("session")} />`;
  const page = PAGES.find(([path]) => path === first);
  return page ? html`<${page[2]} key=${first} />` : html`<${Heading} title="Page not found" />`;
}

const VHOSTS_MS = 1500; // maximum time to delay rendering for the list of virtual hosts

const loadVhosts = () => request("overview").then(({ vhosts }) => learnVhosts(vhosts), () => {});

function App() {
  const { parts, query } = useRoute();
  const vhost = query.get("vhost") ?? parts[1]; // preserved when navigating between pages
  const link = useConnection();
  const [said, setSaid] = useState("");
  const [keys, setKeys] = useState(false);
  const [known, setKnown] = useState(false); // true once the user is loaded; pages depend on the roles
  useEffect(() => {
    let timer = 0;
    const onToast = (event) => {
      setSaid(event.detail);
      clearTimeout(timer);
      timer = setTimeout(() => setSaid(""), 8000);
    };
    const press = (event) => onKey(event, () => setKeys(true));
    window.addEventListener("said", onToast);
    document.addEventListener("keydown", press);
    const vhosts = () => Promise.race([loadVhosts(), new Promise((late) => setTimeout(late, VHOSTS_MS))]);
    loadUser().then(vhosts, () => {}).then(() => setKnown(true));
    return () => {
      window.removeEventListener("said", onToast);
      document.removeEventListener("keydown", press);
    };
  }, []);
  useEffect(() => window.scrollTo(0, 0), [parts.join(), query.get("id"), query.get("name")]);
  const { data: cluster } = useLive(known && !link.login && hasRole("*", "monitor") ? "cluster/members" : null, 10000);
  const logOut = async () => {
    try {
      await request("logout", { method: "POST", body: {} });
    } catch (fault) {
      window.dispatchEvent(new CustomEvent("said", { detail: `Logging out is incomplete: ${fault.message}` }));
      if (!fault.status) return; // without a response, the browser still has the cookie
    }
    updateConnection({ me: null, login: true });
  };
  const place = { sections: SECTIONS, path: parts[0] ?? "", vhost };
  return html`
    <header>
      <div>
        <a class="brand" href="#/"><img src="page/icon.svg" alt="" />RaftMQ</a>
        <${Sections} ...${place} />
        ${link.me?.security && html`<span class="faint"><bdi>${link.me.user}</bdi> <button onClick=${logOut}>Log out</button></span>`}
      </div>
      ${link.since > 0 && html`<${Lost} since=${link.since} nodes=${cluster?.nodes ?? []} />`}
    </header>
    <${SectionPages} ...${place} />
    <main class=${link.since ? "stale" : ""}>
      ${link.login ? html`<${Login} />` : known && html`<${Page} parts=${parts} query=${query} />`}
    </main>
    ${said && html`<p class="said" role="status">${breakable(said)}</p>`}
    <footer>
      ${cluster && html`Cluster <bdi>${cluster.cluster}</bdi>. `}
      ${link.me?.security === false && "Security is off: anyone who can reach this address has full access. "}
      <span class="keys">Press <kbd>?</kbd> for keyboard shortcuts.</span>
    </footer>
    ${keys && html`<${Keys} close=${() => setKeys(false)} />`}
  `;
}

function Login() {
  const [fault, setFault] = useState("");
  const logIn = async (event) => {
    event.preventDefault();
    const form = new FormData(event.target);
    try {
      await loadUser({ user: form.get("user"), password: form.get("password") });
      location.reload(); // picks up the Content Security Policy that lists the other nodes
    } catch (why) {
      setFault(why.message);
    }
  };
  return html`
    <${Heading} title="Log in" />
    <form class="card login" onSubmit=${logIn}>
      ${fault && html`<p class="fault" role="alert">${fault}</p>`}
      <label class="field"><span>User</span><input name="user" autocomplete="username" required autofocus /></label>
      <label class="field">
        <span>Password</span><input name="password" type="password" autocomplete="current-password" required />
      </label>
      <button class="main">Log in</button>
    </form>
  `;
}

// --- Connection loss -------------------------------------------------------------------------

const MOVE_AFTER_MS = 6000; // longer than a node restart takes

/** Warn that the node is unreachable, then redirect to the first other node that responds. */
function Lost({ since, nodes }) {
  const [, tick] = useState(0);
  const others = nodes.filter((node) => node.page && node.page !== location.host);
  const address = (node) => `${location.protocol}//${node.page}/${location.hash}`;
  useEffect(() => {
    const timer = setInterval(async () => {
      tick((count) => count + 1);
      if (Date.now() - since < MOVE_AFTER_MS || document.hidden || document.querySelector("dialog[open]")) return;
      const there = await Promise.any(others.map(async (node) => {
        // The cross-origin response is opaque, but `fetch` still fails if the node is down.
        const signal = AbortSignal.timeout(2000);
        await fetch(`${location.protocol}//${node.page}/health`, { mode: "no-cors", signal });
        return node;
      })).catch(() => null);
      if (there) location.replace(address(there));
    }, 1000);
    return () => clearInterval(timer);
  }, [since]);
  return html`<p class="bar" role="alert">
    This node has been unreachable since <${Time} ms=${since} /> (${ago(since)} ago). The data shown may be out of date.
    ${others.length > 0 && html` Switch to ${others.map((node) => html`${" "}<a key=${node.node} href=${address(node)}>${node.node}</a>`)}`}
  </p>`;
}

// --- Keyboard shortcuts ----------------------------------------------------------------------

const KEYS = [
  ["/", "focus the filter"],
  ["j k", "next and previous row"],
  ["Enter", "open the row"],
  ["x", "select the row"],
  ["Esc", "go back"],
  ["?", "show keyboard shortcuts"],
];

function Keys({ close }) {
  return html`<${Dialog} title="Keyboard shortcuts" close=${close}>
    <dl class="pairs">${KEYS.map(([key, text]) => html`<dt key=${key}><kbd>${key}</kbd></dt><dd>${text}</dd>`)}</dl>
    <div class="buttons"><button onClick=${close}>Close</button></div>
  <//>`;
}

function onKey(event, help) {
  const { key, target } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
  if (target.matches("input:not([type=checkbox]), textarea, select")) {
    // Stop the browser from clearing the field.
    if (key === "Escape") event.preventDefault();
    if (key === "Escape" || (key === "Enter" && target.dataset.main && !target.form)) target.blur();
    return;
  }
  const row = target.closest("tbody tr");
  const rows = [...document.querySelectorAll("main tbody tr")];
  const act = {
    "/": () => document.querySelector("[data-main]")?.focus(),
    j: () => rows[Math.min(rows.length - 1, rows.indexOf(row) + 1)]?.focus(),
    k: () => rows[Math.max(0, rows.indexOf(row) - 1)]?.focus(),
    Enter: target === row ? () => row.querySelector("a")?.click() : null,
    x: () => row?.querySelector("input")?.click(),
    Escape: up,
    "?": help,
  }[key];
  if (!act) return;
  event.preventDefault();
  act();
}

/** Navigate to the parent page: from a message to its queue, or from a queue to the queue list. */
function up() {
  const { parts, query } = here();
  const parent = parts.length > 2 ? parts.slice(0, parts.length > 3 ? 3 : 1) : query.has("id") ? parts : [];
  if (parts.length) location.hash = linkTo(parent, { vhost: query.get("vhost") });
}

revealBidiControls(document.documentElement);
showFullNamesOnFocus();
render(html`<${App} />`, document.getElementById("app"));
