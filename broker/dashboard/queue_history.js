// Charts of the queue history: ready messages, age of the oldest message, and rates.

import { html } from "./vendor/preact.js";
import { pathOf, useLive } from "./live.js";
import { Chart, topOf, useSamples, valueText } from "./charts.js";
import { RequestStatus, span } from "./parts.js";

/** The step and the polling interval in ms for each key of SPANS. */
const STEPS = { "10m": ["10s", 5000], "1h": ["10s", 5000], "24h": ["5m", 20000], "7d": ["1h", 60000] };

/** Return whether a fault means that there is no history, because the queue is missing or temporary. */
const isUnsupported = (fault) => [404, 409].includes(fault?.status);

/**
 * Poll the history of a queue, or the totals of a virtual host if `name` is undefined.
 * Returns {data, fault, isMissing}. since: a key of SPANS, or null to disable polling.
 */
export function useQueueHistory(vhost, name, since) {
  const [step, every] = STEPS[since] ?? [];
  const path = name === undefined
    ? pathOf(["history", "queues"], { vhost, since, step })
    : pathOf(["queues", vhost, name, "history"], { since, step });
  const { data, fault } = useLive(since && path, every);
  return { data, fault, isMissing: !since || isUnsupported(fault) };
}

/** The age of the oldest message. The values are scaled to a unit, so that the grid lines are round. */
function AgeChart({ label, ages, ...more }) {
  const top = topOf([[label, ages]]);
  // The same unit as in `span`, which drops the smaller ones.
  const unit = [86400, 3600, 60].find((seconds) => top >= 2 * seconds) ?? 1;
  return html`<${Chart}
    title="Age of the oldest message" ...${more} lines=${[[label, ages.map((age) => age && age / unit)]]}
    format=${(age) => (age ? span(Math.round(10 * age * unit) / 10) : "0")} least=${3}
  />`;
}

/** The charts. age: whether to include the age. of: a virtual host to name. Other props go to each `Chart`. */
export function HistoryCharts({ history: { data, fault }, age, of, ...more }) {
  const steps = data?.steps ?? [];
  const line = (field) => steps.map((each) => each[field]);
  const coverage = (i) => (steps[i].coverage > 0 && steps[i].coverage < 1 ? [["sampled", `${Math.max(1, Math.floor(100 * steps[i].coverage))}%`]] : []);
  const isCoarse = data?.step_ms > 10000;
  const peaks = (i) =>
    isCoarse && steps[i].coverage > 0
      ? [["peak in", valueText(steps[i].publish_rate_max)], ["peak out", valueText(steps[i].ack_rate_max)]]
      : [];
  const frame = {
    times: steps.map((each) => each.at_ms / 1000), step: data?.step_ms / 1000 || 0, now: data?.until_ms / 1000,
    empty: data && !steps.some((each) => each.coverage) && "Collecting data…", moreRows: coverage, ...more,
  };
  const title = (what) => (of ? `${what} in virtual host ${of}` : what);
  const peak = isCoarse ? "peak " : "";
  return html`
    ${fault && html`<${RequestStatus} fault=${fault} data=${data} />`}
    <div class=${`split charts ${age ? "three" : ""}`}>
      <div class="card"><${Chart} title=${title("Ready messages")} ...${frame} whole lines=${[[`${peak}ready`, line("ready_max")]]} /></div>
      ${age && html`<div class="card"><${AgeChart} label=${`${peak}age`} ages=${line("oldest_age_max_s")} ...${frame} /></div>`}
      <div class="card"><${Chart}
        title=${title("Messages per second")} ...${frame} lines=${[["in", line("publish_rate")], ["out", line("ack_rate")]]}
        moreRows=${(i) => [...peaks(i), ...coverage(i)]}
      /></div>
    </div>`;
}

/** Charts of a queue that has no history, sampled while the page is open. */
export function SampledCharts({ queue, ...more }) {
  const { times, rows } = useSamples(queue, (q) => [q.ready, q.publish_rate, q.ack_rate]);
  const line = (i) => rows.map((row) => row[i]);
  return html`<div class="split charts">
    <div class="card"><${Chart} title="Ready messages" times=${times} lines=${[["ready", line(0)]]} ...${more} /></div>
    <div class="card"><${Chart} title="Messages per second" times=${times} lines=${[["in", line(1)], ["out", line(2)]]} ...${more} /></div>
  </div>`;
}

/** A sparkline of a queue's ready messages in the last hour, scaled independently. */
export function DepthSpark({ queue }) {
  const { data } = useLive(pathOf(["queues", queue.vhost, queue.name, "history"], { since: "1h", step: "1m" }), 60000);
  const depths = data?.steps.map((each) => each.ready_max) ?? [];
  const top = Math.max(1, ...depths);
  const width = 100 / depths.length;
  const steps = depths.map((depth, i) =>
    depth === null ? "" : `M${(i * width).toFixed(2)} 100V${(95 - (95 * depth) / top).toFixed(2)}h${width.toFixed(2)}V100z`);
  return html`<svg class="spark depth" viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true"><path d=${steps.join("")} /></svg>`;
}
