// Virtual host and time range selectors for the task pages. Both values are stored in the URL.

import { html } from "./vendor/preact.js";
import { link, linkTo, pathOf, setFields, useLive } from "./live.js";
import { Time } from "./parts.js";

/** Time ranges by `since` value: button label, description, chart interval and polling interval in ms. */
export const SPANS = {
  "10m": { button: "10 min", words: "in the last 10 minutes", step: "10s", per: "10 seconds", every: 2000 },
  "1h": { button: "Hour", words: "in the last hour", step: "1m", per: "minute", every: 4000 },
  "24h": { button: "Day", words: "in the last day", step: "15m", per: "15 minutes", every: 20000 },
  "7d": { button: "Week", words: "in the last week", step: "2h", per: "2 hours", every: 60000 },
};

export const spanIn = (query) => (Object.hasOwn(SPANS, query.get("since")) ? query.get("since") : "1h");

export const taskLink = (vhost, id) => linkTo(["tasks"], { id, vhost });
export const workerLink = (vhost, name, session) => linkTo(["workers", vhost, name], { session });
export const nameLink = (vhost, name, since) => linkTo(["tasks"], { name, vhost, since });

/** Poll the deploy markers of a virtual host, newest first. */
export const useDeploys = (vhost) => useLive(pathOf(["deploys"], { vhost }), 10000).data ?? [];

/** The virtual host selector, hidden if there is only one. */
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
 * The time range selector. since: a key of SPANS, "deploy", "all" or Unix ms. until: Unix ms or "".
 * deploy: the latest deploy, to offer "Since deploy". all: whether to offer the whole history.
 */
export function TimeRangeSelector({ since, until, deploy, all }) {
  const choices = Object.entries(SPANS).map(([id, { button }]) => [id, button]);
  if (deploy) choices.unshift(["deploy", html`Since deploy <bdi class="name">${deploy.name}</bdi>`]);
  if (all) choices.push(["all", "All"]);
  const time = (text) => (/^\d{13}$/.test(text) ? html`<${Time} ms=${Number(text)} />` : text);
  const isOwn = Boolean(until) || !choices.some(([id]) => id === since);
  return html`<div class="buttons" role="group" aria-label="Time range">
    ${isOwn && html`<span key="own" class="word chosen">${until ? "From" : "Since"} ${time(since)}${until && html` to ${time(until)}`}</span>`}
    <div key="choices" class="segments">${choices.map(([id, text]) => html`<button
      key=${id} aria-pressed=${!isOwn && id === since} onClick=${() => setFields({ since: id, until: "" })}
    >${text}</button>`)}</div>
  </div>`;
}

/** Warn that runs of the requested period may have been deleted. gap: a `HistoryGap`, or null. */
export function HistoryGap({ gap }) {
  const [failures, runs] = [gap?.failures_before_ms, gap?.runs_before_ms];
  if (!failures && !runs) return null;
  return html`<p class="warning note">The task history is incomplete.
    ${failures && html` Failures before <${Time} ms=${failures} /> may have been deleted.`}
    ${runs && html` Successes and other runs before <${Time} ms=${runs} /> may have been deleted.`}
  </p>`;
}

/**
 * Poll for the part of a time range that the history no longer covers. A range that ends at its
 * start contains no runs, so the search costs nothing. state: the runs of interest, or "" for all.
 */
export const useHistoryGap = ({ vhost, since, state }) =>
  useLive(pathOf(["history"], { until: since || "2000-01-01", since, state, vhost }), 30000).data?.gap;

/** Show how far back the task history goes, that it lacks runs since `since`, or that it is disabled. */
export function HistoryRetention({ vhost, since, state }) {
  const { data } = useLive(pathOf(["history", "size"], { vhost }), 30000);
  const gap = useHistoryGap({ vhost, since, state });
  if (data?.keep_ms === 0)
    return html`<p class="warning note">The task history is disabled, so runs are counted but not stored.</p>`;
  if (gap) return html`<${HistoryGap} gap=${gap} />`;
  return html`<p class="more kept">${data?.oldest_ms && html`The task history goes back to <${Time} ms=${data.oldest_ms} />.`}</p>`;
}

export const StatsOnlyNotice = () =>
  html`<p class="empty">Your role can see only task statistics. Viewing runs and errors requires the app role.</p>`;
