// The buttons and dialogs that hold, release, limit and purge a fairness key.

import { html, useEffect, useState } from "./vendor/preact.js";
import { hasRole, pathOf, request } from "./live.js";
import { Dialog, Entry, Facts, Time, exact, plural } from "./parts.js";
import { Confirm, withUnfinalized } from "./confirm.js";

const keysPath = ({ vhost, queue }, verb, fields) => pathOf(["queues", vhost, queue, "keys", ...(verb ? [verb] : [])], fields);
const nameOf = ({ key }) => (key ? `Key ${key}` : "The default key");

const Subject = ({ of }) =>
  html`${of.key ? html`key <b><bdi>${of.key}</bdi></b>` : "messages without a key"} in queue <b><bdi>${of.queue}</bdi></b>`;

/** The actions that the user's role allows. of: a key's statistics and vhost. open(Dialog, of): shows a dialog. */
export function KeyButtons({ of, open }) {
  const isOperator = hasRole(of.vhost, "operator");
  return html`<div class="buttons">
    ${isOperator && html`<button class="hold" onClick=${() => open(of.held_until_ms ? ReleaseKey : HoldKey, of)}>${of.held_until_ms ? "Release…" : "Hold…"}</button>`}
    ${isOperator && html`<button onClick=${() => open(LimitKey, of)}>Limit…</button>`}
    ${hasRole(of.vhost, "app") && html`<button class="danger" disabled=${!of.key} title=${of.key ? undefined : "Messages without a key cannot be purged separately."} onClick=${() => open(PurgeKey, of)}>Purge…</button>`}
  </div>`;
}

/** Run `load(isClosed)` once, and return {data, fault}. */
function useOnce(load) {
  const [seen, setSeen] = useState({});
  useEffect(() => {
    let closed = false;
    load(() => closed).then((data) => closed || setSeen({ data }), (fault) => closed || setSeen({ fault }));
    return () => (closed = true);
  }, []);
  return seen;
}

const Notice = ({ title, fault, close, children }) => html`<${Dialog} title=${title} close=${close}>
  <p class=${fault ? "fault" : "faint"}>${fault ? fault.message : children}</p>
  <div class="buttons"><button onClick=${close}>Close</button></div>
<//>`;

const HOLDS = { "10m": "10 min", "1h": "1 hour", "24h": "1 day" };

const hold = (of, time) => request(keysPath(of, "hold"), { method: "POST", body: { key: of.key, time } });

function HoldKey({ of, close }) {
  const [time, setTime] = useState("10m");
  const work = async () => {
    await hold(of, time.trim());
    return { text: `${nameOf(of)} is on hold for ${HOLDS[time] ?? time}.` };
  };
  return html`<${Confirm} title="Put this key on hold?" button="Hold key" ready=${/[1-9]/.test(time)} atOnce work=${work} close=${close}>
    <p>Deliveries stop for <${Subject} of=${of} />. Running tasks finish, and other keys are not affected.</p>
    <div class="segments" role="group" aria-label="Common durations">
      ${Object.entries(HOLDS).map(([id, text]) => html`<button key=${id} type="button" aria-pressed=${id === time} onClick=${() => setTime(id)}>${text}</button>`)}
    </div>
    <${Entry} label="Duration, such as 90s, 15m or 2h" value=${time} change=${setTime} />
  <//>`;
}

function ReleaseKey({ of, close }) {
  const work = async () => {
    await hold(of, 0);
    return { text: `${nameOf(of)} was released.` };
  };
  return html`<${Confirm} title="Release this key?" button="Release key" atOnce work=${work} close=${close}>
    <p>Deliveries resume for <${Subject} of=${of} /> now, instead of at <${Time} ms=${of.held_until_ms} />.</p>
  <//>`;
}

function LimitKey({ of, close }) {
  const { data, fault } = useOnce(() => request(keysPath(of, "", { limit: 1 })));
  if (!data) return html`<${Notice} title="Limit this key" fault=${fault} close=${close}>Loading…<//>`;
  return html`<${LimitForm} of=${of} usual=${data.limits} close=${close} />`;
}

/** usual: the queue's limits. A field that equals its limit is left empty, so that it keeps following the queue. */
function LimitForm({ of, usual, close }) {
  const own = (value, name) => (of.has_settings && value && value !== usual[name] ? String(value) : "");
  const [running, setRunning] = useState(own(of.running_max, "running-per-key"));
  const [rate, setRate] = useState(own(of.rate, "rate-per-key"));
  const [weight, setWeight] = useState(String(of.weight));
  const hint = (name) => (usual[name] ? `${usual[name]} (the queue's default)` : "no limit");
  const body = { key: of.key, running: Number(running), rate: rate.trim(), weight: Number(weight || 1) };
  const isDefault = !body.running && !body.rate && body.weight === 1;
  const isReset = isDefault && of.has_settings;
  const work = async () => {
    await request(keysPath(of), { method: "PUT", body });
    return { text: `${nameOf(of)} ${isDefault ? "now uses the queue's defaults" : "was updated"}.` };
  };
  return html`<${Confirm} title="Limit this key" button=${isReset ? "Remove limits" : "Save limits"} ready=${isReset || !isDefault} atOnce work=${work} close=${close}>
    <p>The limits apply immediately to <${Subject} of=${of} />, across all workers.</p>
    <${Entry} label="Concurrent tasks" type="number" min="1" placeholder=${hint("running-per-key")} value=${running} change=${setRunning} />
    <${Entry} label="Rate, such as 10/s or 60/m" placeholder=${hint("rate-per-key")} value=${rate} change=${setRate} />
    <${Entry} label="Weight: its share of the workers, relative to other keys" type="number" min="1" max="1000" value=${weight} change=${setWeight} />
  <//>`;
}

/** Request batches until the purge is complete or `proceed(totals)` returns false. Return the totals and `next`. */
async function purge(of, dry_run, proceed) {
  const totals = { matched: 0, ready: 0, scheduled: 0, set_aside: 0 };
  let after, unfinalized;
  do {
    const seen = await request(keysPath(of, "purge"), { method: "POST", body: { key: of.key, after, dry_run } });
    for (const name of Object.keys(totals)) totals[name] += seen[name];
    unfinalized = seen.unfinalized || unfinalized;
    after = seen.next ?? undefined;
  } while (after && proceed(totals));
  return { ...totals, unfinalized, next: after };
}

function PurgeKey({ of, close }) {
  const { data, fault } = useOnce((isClosed) => purge(of, true, () => !isClosed()));
  if (!data?.matched)
    return html`<${Notice} title="Purge this key" fault=${fault} close=${close}>${data ? "This key has no waiting messages." : "Counting…"}<//>`;
  const work = async ({ stopped, progress }) => {
    const { matched, unfinalized, next } = await purge(of, false, (totals) => (progress(totals.matched), !stopped()));
    return withUnfinalized({ text: `${plural(matched, "message")} ${matched === 1 ? "was" : "were"} purged${next ? " before the purge was stopped" : ""}.` }, unfinalized);
  };
  const count = plural(data.matched, "message");
  return html`<${Confirm} title=${`Purge ${count}?`} button=${`Purge ${count}`} danger name=${of.key} total=${data.matched} work=${work} close=${close}>
    <p>The waiting tasks of <${Subject} of=${of} /> are revoked. Running tasks and dead letters are kept. This cannot be undone.</p>
    <${Facts} of=${[["Ready", exact(data.ready)], ["Scheduled", exact(data.scheduled)], ["Set aside", exact(data.set_aside)]]} />
  <//>`;
}
