// Renders a task's result, progress, or error and traceback.

import { html } from "./vendor/preact.js";
import { Time, errorText, exact } from "./parts.js";

const LINE = 100; // values longer than this many characters are pretty-printed

/** Format a value on one line if it fits, otherwise on several. */
export function textOf(value) {
  if (typeof value === "string") return value;
  const line = JSON.stringify(value);
  return line.length <= LINE ? line : JSON.stringify(value, null, 1);
}

const FRAME = /^ {2}File "([^"]*)"/;
const OF_CELERY = /[\\/](celery|kombu|billiard|kombu_transport)[\\/]/;

/** Split a traceback into {error, own: the frames above it except Celery's, whole: the full text, isWhole: whether no frame is left out}. */
export function partsOf(traceback) {
  const lines = traceback.trimEnd().split("\n");
  const frame = lines.findLastIndex((line) => FRAME.test(line));
  // The last frame is followed by its source lines and then the error, which may span several lines.
  const begin = lines.findIndex((line, i) => i > frame && !line.startsWith("    "));
  let isLeftOut = false;
  const own = lines.filter((line, i) => {
    const of = FRAME.exec(line);
    if (of) isLeftOut = i < frame && OF_CELERY.test(of[1]); // always keep the frame that raised
    else if (!line.startsWith("    ")) isLeftOut = false;
    return !isLeftOut;
  });
  const error = lines.slice(begin); // the last line if none was found
  return { error: error.join("\n"), own: own.slice(0, -error.length).join("\n"), whole: lines.join("\n"), isWhole: own.length === lines.length };
}

export function Traceback({ of }) {
  const { error, own, whole, isWhole } = partsOf(of);
  return html`<h2>Error</h2>
    <pre class="error">${error}</pre>
    <h2 hidden=${!own}>Traceback</h2>
    <div class="traceback" role="group" aria-label="Traceback" tabindex="0" hidden=${!own}><pre>${own}</pre></div>
    ${!isWhole && html`<details><summary>Full traceback, with Celery's frames</summary><pre>${whole}</pre></details>`}`;
}

/** Return [done, total] if a result has progress fields like those in Celery's documentation. */
export function progressOf(result) {
  if (result === null || typeof result !== "object") return null;
  const done = result.current ?? result.done;
  const of = result.total ?? result.of;
  return typeof done === "number" && typeof of === "number" && of > 0 ? [done, of] : null;
}

const RAISED = ["FAILURE", "RETRY", "REVOKED"]; // the states whose result is an exception

/** ended: whether the task has finished, in which case its result is never shown as progress. */
export function Result({ result, ended }) {
  if (result.traceback) return html`<${Traceback} of=${result.traceback} />`;
  if (result.result === null) return null;
  if (RAISED.includes(result.status) && result.result.exc_type) {
    const message = [result.result.exc_message ?? []].flat().map(textOf).join(", ");
    return html`<h2>Error</h2><pre class="error">${errorText({ error: result.result.exc_type, message })}</pre>`;
  }
  const progress = ended ? null : progressOf(result.result);
  return html`<h2>${ended ? "Result" : "Progress"}</h2>
    ${progress && html`<${ProgressBar} done=${progress[0]} total=${progress[1]} />`}
    ${(!progress || Object.keys(result.result).length > 2) && html`<pre>${textOf(result.result)}</pre>`}`;
}

export function ProgressBar({ done, total }) {
  return html`<p class="progress"><progress aria-label="Progress" max=${total} value=${done}></progress> ${exact(done)} of ${exact(total)}</p>`;
}

/** The last checkpoint of a resumable task. */
export function Checkpoint({ of: { done, total, at_ms } }) {
  return html`<h2>Progress</h2>
    ${done !== null && (total ? html`<${ProgressBar} done=${done} total=${total} />` : html`<p>${exact(done)} done</p>`)}
    <p class="faint">Last checkpoint at <${Time} ms=${at_ms} /></p>`;
}
