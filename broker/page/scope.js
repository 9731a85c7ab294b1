// Which tasks a page is about: the virtual host and the time. Both are in the address.

import { html } from "./vendor/preact.js";
import { link, linkTo, pathOf, setFields, useLive } from "./live.js";
import { Time } from "./parts.js";

/** `since` in the address -> its button, its words, the step of charts, and ms between two polls. */
export const SPANS = {
  "10m": { button: "10 min", words: "in the last 10 minutes", step: "10s", per: "10 seconds", every: 2000 },
  "1h": { button: "Hour", words: "in the last hour", step: "1m", per: "minute", every: 4000 },
  "24h": { button: "Day", words: "in the last day", step: "15m", per: "15 minutes", every: 20000 },
  "7d": { button: "Week", words: "in the last week", step: "2h", per: "2 hours", every: 60000 },
};

export const spanIn = (query) => (Object.hasOwn(SPANS, query.get("since")) ? query.get("since") : "1h");

export const taskLink = (vhost, id) => linkTo(["tasks"], { id, vhost });
export const nameLink = (vhost, name, since) => linkTo(["tasks"], { name, vhost, since });

/** The deploys of a virtual host, the newest first. */
export const useDeploys = (vhost) => useLive(pathOf(["deploys"], { vhost }), 10000).data ?? [];

/** Chooses the virtual host, if there is a choice. */
export function Vhosts({ vhost }) {
  const names = [...new Set([...link.vhosts, vhost])].sort();
  return html`<label class="vhosts" hidden=${names.length < 2}>
    Virtual host
    <select value=${vhost} onChange=${(event) => setFields({ vhost: event.target.value })}>
      ${names.map((name) => html`<option key=${name} value=${name}>${name}</option>`)}
    </select>
  </label>`;
}

/**
 * Chooses the time. since: a key of SPANS, "deploy", "all" or Unix ms; until: Unix ms or "".
 * deploy: the last one, if the time since then can be chosen. all: whether the whole history can.
 */
export function Spans({ since, until, deploy, all }) {
  const choices = Object.entries(SPANS).map(([id, { button }]) => [id, button]);
  if (deploy) choices.unshift(["deploy", html`Since deploy <bdi class="name">${deploy.name}</bdi>`]);
  if (all) choices.push(["all", "All"]);
  const time = (text) => (/^\d{13}$/.test(text) ? html`<${Time} ms=${Number(text)} />` : text);
  const isOwn = Boolean(until) || !choices.some(([id]) => id === since);
  return html`<div class="buttons" role="group" aria-label="Time">
    ${isOwn && html`<span key="own" class="word chosen">${until ? "From" : "Since"} ${time(since)}${until && html` to ${time(until)}`}</span>`}
    ${choices.map(([id, text]) => html`<button
      key=${id} aria-pressed=${!isOwn && id === since} onClick=${() => setFields({ since: id, until: "" })}
    >${text}</button>`)}
  </div>`;
}

/** Says what the history lacks. */
export function Kept({ vhost }) {
  const { data } = useLive(pathOf(["history", "size"], { vhost }), 30000);
  if (data?.keep_ms === 0)
    return html`<p class="warning note">The history is switched off, so the cluster only counts runs, and keeps none.</p>`;
  return html`<p class="more kept">${data?.oldest_ms && html`The history reaches back to <${Time} ms=${data.oldest_ms} />.`}</p>`;
}

export const NumbersOnly = () =>
  html`<p class="empty">Your role allows you to see only the numbers of tasks. To see their runs and errors you need the role app.</p>`;
