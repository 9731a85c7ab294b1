// A running task's stack, and the dialog that terminates the task.

import { html, useEffect, useState } from "./vendor/preact.js";
import { request, linkTo, pathOf } from "./live.js";
import { Dialog, Name, Time, plural, span } from "./parts.js";
import { breakable } from "./line_breaks.js";
import { Confirm } from "./confirm.js";

const BEFORE_GAP = 30; // number of frames that precede the omitted ones

const terminate = (id, body) => request(pathOf(["tasks", id, "terminate"]), { method: "POST", body });
export const sentence = (text) => `${text.replace(/^./, (first) => first.toUpperCase())}.`;

/** Return the link to a task's page, with its stack already requested. */
export const stackLink = (vhost, id) => linkTo(["tasks"], { id, vhost, stack: "1" });

/** The stack of a running task. It is not polled, because each request is audited. */
export function Stack({ vhost, id, isWanted }) {
  const [{ data, fault, at, isBusy }, setState] = useState({});
  const load = () => {
    setState((last) => ({ ...last, isBusy: true }));
    request(pathOf(["tasks", id, "stack"], { vhost }), { method: "POST", body: {} })
      .then((stack) => setState({ data: stack, at: Date.now() }), (why) => setState({ fault: why }));
  };
  useEffect(() => void (isWanted && load()), []);
  return html`<section class="card" aria-label="Stack">
    <div class="heading">
      <h2>Stack</h2>
      <button onClick=${load} disabled=${isBusy}>${isBusy ? "Asking the worker…" : data || fault ? "Refresh" : "Show stack"}</button>
    </div>
    <p class="fault" role="alert" hidden=${!fault}>${fault && sentence(fault.message)}</p>
    <p class="faint" hidden=${Boolean(fault)}>
      ${data
        ? html`Process ${data.pid} (<bdi>${data.pool}</bdi> pool) at <${Time} ms=${at} />, after ${span(data.ran_s)}. Most recent call last. <bdi>${data.note}</bdi>`
        : "Shows where the task is in its code, without interrupting it."}
    </p>
    <ol class="frames" hidden=${!data}>
      ${data?.frames.map((frame, i) => html`<li key=${i}>
        ${data.omitted > 0 && i === BEFORE_GAP && html`<p class="faint">${plural(data.omitted, "frame")} omitted</p>`}
        <b><bdi>${breakable(frame.function)}</bdi></b> <bdi class="faint">${frame.file}:${frame.line}</bdi>
        <pre>${frame.source}</pre>
      </li>`)}
    </ol>
  </section>`;
}

/** The Terminate dialog. A dry run shows what the worker's pool would do, or why it cannot. */
export function TerminateTask({ vhost, id, close }) {
  const [{ plan, fault }, setState] = useState({});
  useEffect(() => void terminate(id, { vhost, dry_run: true }).then((seen) => setState({ plan: seen }), (why) => setState({ fault: why })), []);
  if (!plan)
    return html`<${Dialog} title=${fault ? "Cannot terminate this task" : "Terminate this task?"} close=${close}>
      <p class=${fault ? "fault" : "faint"}>${fault ? sentence(fault.message) : "Asking the worker…"}</p>
      <div class="buttons"><button onClick=${close}>Close</button></div>
    <//>`;
  const work = async () => ({ text: `The task was terminated by ${(await terminate(id, { vhost })).effect}.` });
  return html`<${Confirm} title="Terminate this task?" button="Terminate" danger atOnce work=${work} close=${close}>
    <p><b><${Name} of=${plan.task} /></b> has been running on <bdi>${plan.worker}</bdi> for ${span(plan.ran_s)}. The worker will stop it by <bdi>${plan.effect}</bdi>.</p>
    <p>The task is marked as revoked and is not redelivered. Its work may be left half done.</p>
  <//>`;
}
