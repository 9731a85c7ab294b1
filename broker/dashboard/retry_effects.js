// The effects of a retry or redrive: the errbacks that have run, and the steps that will follow.

import { html, useEffect, useState } from "./vendor/preact.js";
import { Name, plural } from "./parts.js";
import { breakable } from "./line_breaks.js";

/** Run `load(signal)` once, when a dialog opens. Returns {isDone, seen} or {isDone, fault}. */
export function usePreview(load) {
  const [state, setState] = useState({ isDone: false });
  useEffect(() => {
    const end = new AbortController();
    load(end.signal).then((seen) => setState({ isDone: true, seen }), (fault) => end.signal.aborted || setState({ isDone: true, fault }));
    return () => end.abort();
  }, []);
  return state;
}

export function sumCounts(list) {
  const sums = Object.create(null);
  for (const [name, count] of list.flatMap((each) => Object.entries(each ?? {}))) sums[name] = (sums[name] ?? 0) + count;
  return sums;
}

/** Add up the `effects` of several responses, some of which may have none. */
export function sumEffects(list) {
  const all = (field) => list.filter(Boolean).map((each) => each[field]);
  const sum = (field) => all(field).reduce((a, b) => a + b, 0);
  return {
    after_errback: sum("after_errback"),
    unknown: sum("unknown"),
    errbacks: sumCounts(all("errbacks")),
    next_steps: sumCounts(all("next_steps")),
    repeated_steps: sumCounts(all("repeated_steps")),
    warnings: [...new Set(all("warnings").flat())],
  };
}

/** Return [text, task names, class] for each sentence about these effects. */
function sentencesOf(effects) {
  const { after_errback, errbacks, next_steps, repeated_steps, unknown, warnings } = sumEffects([effects]);
  const [steps, repeated, warning] = [Object.keys(next_steps), Object.keys(repeated_steps), "warning note"];
  return [
    ...warnings.map((text) => [text[0].toUpperCase() + text.slice(1), [], warning]),
    after_errback && [`Errbacks already ran for ${plural(after_errback, "task")}: `, Object.keys(errbacks), warning],
    unknown && [`Errbacks and later steps are unknown for ${plural(unknown, "task")} (message too large, not kept, compressed or not JSON)`, [], warning],
    repeated.length && ["Steps that were already sent and will run again: ", repeated, warning],
    steps.length && ["Steps that follow: ", steps, ""],
  ].filter(Boolean);
}

export const withEffects = (text, effects) => [text, ...sentencesOf(effects).map(([start, names]) => `${start}${names.join(", ")}.`)].join(" ");

export const RetryEffects = ({ of }) => sentencesOf(of).map(([start, names, kind]) => html`<p key=${start} class=${kind}>
  <span>${breakable(start)}${names.map((name, i) => html`${i > 0 && ", "}<b><${Name} of=${name} isTask /></b>`)}.</span>
</p>`);

/** The choice to also send the tasks that are skipped because of their errbacks. what: such as "2 tasks". */
export const IncludeErrbacks = ({ what, effects, value, change, purpose }) => html`<label class="check">
  <input type="checkbox" checked=${value} onChange=${(event) => change(event.target.checked)} />
  <b>Include ${what} whose errbacks ${effects.unknown ? "may have run" : "ran"}</b>
</label>
<p>Select this${purpose} if the errbacks only reported the failure, but not if they undid work, as a refund does.</p>`;

/** of: the state of `usePreview`. */
export const PreviewedEffects = ({ of: { isDone, seen, fault } }) => html`<div aria-live="polite">
  ${!isDone && html`<p class="faint">Checking for errbacks…</p>`}
  ${fault && html`<p class="warning note">The preview failed: ${fault.message}</p>`}
  <${RetryEffects} of=${seen?.effects} />
</div>`;
