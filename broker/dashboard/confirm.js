// Confirmation dialogs: count the affected items, confirm, apply the change and show the result.
//
//     count with dry runs --> confirm --yes--> apply in batches of 1,000 --> result
//                              ^ '--cancel--> closed    |    '--stop--> result
//                              '--------- error --------'

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { LONG_MS, request, pollNow, hasRole, pathOf, useLive } from "./live.js";
import { Dialog, Entry, exact, plural, withCommands } from "./parts.js";
import { IncludeErrbacks, RetryEffects, sumEffects, withEffects } from "./retry_effects.js";

const COUNTED_MAX = 10000; // the dry run stops counting at this many messages
const RATE_LIMIT_FROM = 100; // the dialog offers a rate limit for this many messages or more

const showToast = (text) => window.dispatchEvent(new CustomEvent("said", { detail: text }));

/**
 * A dialog that asks for confirmation and then applies a change. Cancel has the initial focus.
 * back: the label of that button, if "Cancel" would be ambiguous.
 * name: text that the user must type to confirm, for example before purging a queue.
 * atOnce: the change is a single request, so it cannot be stopped.
 * work: ({stopped(), progress(done)}) -> {text, skipped: {reason: count}} or {text, warnings: [sentence]}
 */
export function Confirm({ title, button, back = "Cancel", danger, name, ready = true, total, atOnce, work, close, children }) {
  const [typed, setTyped] = useState("");
  const [at, setAt] = useState({ stage: "asked" });
  const stopped = useRef(false);
  const cancel = useRef(null);
  useEffect(() => cancel.current?.focus(), []);
  useEffect(() => () => (stopped.current = true), []);
  const run = async (event) => {
    event.preventDefault();
    setAt({ stage: "working", done: 0 });
    try {
      const reply = await work({
        stopped: () => stopped.current,
        progress: (done) => setAt({ stage: "working", done }),
      });
      pollNow();
      if (reply.warnings || Object.keys(reply.skipped ?? {}).length) return setAt({ stage: "finished", ...reply });
      showToast(reply.text);
      return close(true);
    } catch (fault) {
      pollNow();
      return setAt({ stage: "asked", fault }); // the form keeps its values
    }
  };
  const isReady = ready && (!name || typed === name);
  if (at.stage === "asked")
    return html`<${Dialog} title=${title} close=${() => close(false)}>
      <form onSubmit=${run}>
        ${at.fault && html`<p class="fault" role="alert">${at.fault.message}</p>`}
        ${children}
        ${name && html`<${Entry} label=${html`Type <b><bdi>${name}</bdi></b> to continue`} value=${typed} change=${setTyped} />`}
        <div class="buttons">
          <button type="button" ref=${cancel} onClick=${() => close(false)}>${back}</button>
          <button class=${danger ? "danger" : "main"} disabled=${!isReady}>${button}</button>
        </div>
      </form>
    <//>`;
  if (at.stage === "working")
    return html`<${Dialog} title=${title} close=${() => close(true)}>
      <progress ...${total ? { max: total, value: at.done } : {}}></progress>
      <p role="status">${total ? `${exact(at.done)} of ${exact(total)} done.` : "Working…"}</p>
      ${!atOnce && html`<div class="buttons"><button onClick=${() => (stopped.current = true)}>Stop</button></div>`}
    <//>`;
  const lines = at.warnings ?? skippedLines(at.skipped);
  return html`<${Dialog} title=${title} close=${() => close(true)}>
    <p>${at.text} ${at.warnings ? "Warnings:" : "Skipped:"}</p>
    <ul>${lines.map((line) => html`<li key=${line}>${withCommands(line)}</li>`)}</ul>
    <div class="buttons"><button class="main" onClick=${() => close(true)}>Close</button></div>
  <//>`;
}

// --- Messages --------------------------------------------------------------------------------

const STATES = { ready: "ready ", scheduled: "scheduled ", parked: "dead " };

/** Actions by message state: [route verb, button label with % for the messages, past participle]. */
const CHANGES = {
  ready: [["redrive", "Redrive %", "redriven"], ["move", "Move %", "moved"], ["delete", "Delete %", "deleted"]],
  scheduled: [["requeue", "Run % now", "queued for immediate delivery"], ["move", "Move %", "moved"], ["delete", "Delete %", "deleted"]],
  parked: [["requeue", "Retry %", "requeued"], ["move", "Move %", "moved"], ["delete", "Delete %", "deleted"]],
};

/** In `celery.lost`, a redrive is a retry, and a deletion has no further effect. */
export const [RETRY_LOST, DISMISS_LOST] = [["redrive", "Retry %", "retried"], ["delete", "Dismiss %", "dismissed"]];
export const LOST_OUTCOME = "A lost task may have finished, run partly, or never started.";

export const phrase = (button, what) => button.replace(" %", what && ` ${what}`);

export const isUnroutable = (queue) => queue.name === "celery.unroutable";
export const isLost = (queue) => queue.name === "celery.lost";

/** Return whether a queue keeps tasks for an operator, and so needs no consumer. */
export const isForOperators = (queue) => isUnroutable(queue) || isLost(queue) || queue.name === "celery.failed";

/** Return the actions for a state. came_back: whether there are dead letters to redrive. */
export const changesOf = (queue, state, came_back) =>
  isLost(queue) && state === "ready" ? [RETRY_LOST, DISMISS_LOST] : (CHANGES[state] ?? []).filter(([verb]) => verb !== "redrive" || came_back);

/** Action buttons for the selected messages, or for all matching messages if none are selected. */
export function MessageActions({ queue, state, filter = {}, chosen, one, came_back, done }) {
  const [change, setChange] = useState(null);
  const ids = [...chosen];
  const which = one ? "" : ids.length ? exact(ids.length) : "all";
  const changes = hasRole(queue.vhost, "app") ? changesOf(queue, state, came_back) : [];
  const close = (changed) => {
    setChange(null);
    if (changed) done();
  };
  return html`<div class="buttons">
    ${changes.map(
      (each) => html`<button
        key=${each[0]}
        class=${each[0] === "delete" ? "danger" : ""}
        onClick=${() => setChange(each)}
      >${phrase(each[1], which)}…</button>`,
    )}
    ${change && html`<${MessageActionDialog} queue=${queue} state=${state} filter=${filter} ids=${ids} change=${change} close=${close} />`}
  </div>`;
}

export function MessageActionDialog({ queue, state, filter, ids, change, note, close }) {
  const [verb, button, past] = change;
  const title = phrase(button, "");
  const [counted, setCounted] = useState(null);
  const [fault, setFault] = useState(null);
  const [to, setTo] = useState("");
  const [rate, setRate] = useState("");
  const [isIncluded, setIncluded] = useState(false);
  const wish = { state };
  for (const name of ["task", "task_id"]) if (filter[name]) wish[name] = filter[name];
  if (filter.older_than) wish.older_than = Number(filter.older_than);
  if (ids.length) wish.ids = ids;
  const isAll = Object.keys(wish).length === 1;
  const path = pathOf(["queues", queue.vhost, queue.name, verb === "delete" && isAll ? "purge" : verb]);
  const isKept = isLost(queue);
  const patience = isKept ? { within: LONG_MS } : {}; // a retry searches the history
  // The destination does not affect the count, but the API requires one.
  const target = verb === "move" ? { to: to || queue.name } : {};

  useEffect(() => {
    let closed = false;
    const countMatches = async () => {
      let [matched, held] = [0, 0];
      let after, effects, through;
      const refused = {};
      do {
        const seen = await request(path, { method: "POST", body: { ...wish, ...target, after, dry_run: true }, ...patience });
        if (seen.through && BigInt(seen.through) > BigInt(through ?? 0)) through = seen.through;
        for (const [why, times] of Object.entries(isKept ? seen.skipped : {})) refused[why] = (refused[why] ?? 0) + times;
        matched += seen.matched;
        held += seen.skipped_errbacks ?? 0;
        effects = sumEffects([effects, seen.effects, seen.skipped_effects]);
        after = seen.next ?? undefined;
      } while (after && (isKept || matched < COUNTED_MAX) && !closed);
      if (!closed) setCounted({ matched, held, effects, through, refused, more: Boolean(after) });
    };
    countMatches().catch((why) => closed || setFault(why));
    return () => (closed = true);
  }, []);

  if (fault || counted?.matched === 0)
    return html`<${Dialog} title=${title} close=${() => close(false)}>
      <p class=${fault ? "fault" : ""}>${fault?.message ?? "No matching messages remain."}</p>
      <div class="buttons"><button onClick=${() => close(false)}>Close</button></div>
    <//>`;
  if (!counted)
    return html`<${Dialog} title=${title} close=${() => close(false)}><p class="faint">Counting…</p><//>`;

  const { matched, held, more } = counted;
  const refused = Object.entries(counted.refused).filter(([why]) => !why.includes("errbacks"));
  const count = matched - (isIncluded ? 0 : held) - refused.reduce((sum, [, times]) => sum + times, 0);
  const noun = isKept ? "lost task" : "message";
  const which = isKept ? plural(matched, noun) : `${more ? "more than " : ""}${exact(matched)} ${STATES[state]}message${matched === 1 ? "" : "s"}`;
  const work = async ({ stopped, progress }) => {
    const skipped = {};
    let done = 0;
    let after, effects, unfinalized;
    do {
      const body = { ...wish, ...target, after, through: counted.through };
      if (isIncluded) body.skip_errbacks = false;
      if (rate) body.rate = Number(rate);
      const seen = await request(path, { method: "POST", body, ...patience });
      done += seen.done;
      unfinalized = seen.unfinalized || unfinalized;
      effects = sumEffects([effects, seen.effects]);
      for (const [why, times] of Object.entries(seen.skipped)) skipped[why] = (skipped[why] ?? 0) + times;
      after = seen.next ?? undefined;
      progress(done);
    } while (after && !stopped());
    return withUnfinalized({ text: withEffects(`${plural(done, noun)} ${done === 1 ? "was" : "were"} ${past}.`, effects), skipped }, unfinalized);
  };
  return html`<${Confirm}
    title=${`${phrase(button, which)}?`}
    button=${phrase(button, matched === 1 ? "it" : more ? "all" : exact(count))}
    danger=${verb === "delete"}
    name=${verb === "delete" && isAll && !isKept ? queue.name : ""}
    ready=${(count > 0 || more) && (verb !== "move" || Boolean(to))}
    total=${more ? undefined : count}
    work=${work}
    close=${close}
  >
    <p>
      From queue <b><bdi>${queue.name}</bdi></b>${filter.task && html`, task <b><bdi>${filter.task}</bdi></b>`}.
      ${verb === "redrive" && (isKept ? " Each task runs again in its own queue, with a new ID and the same arguments." : isUnroutable(queue) ? " Each task is routed through its exchange again." : " Each message returns to the queue that dead-lettered it.")}
      ${verb === "requeue" && state === "scheduled" && queue.set_aside?.length > 0 && " Paused tasks, and those that no worker can run, are skipped."}
      ${verb === "delete" && " This cannot be undone."}
    </p>
    ${isKept && html`<p class="warning note">${LOST_OUTCOME}</p>`}
    <div>${refused.map(([why, times]) => html`<p key=${why}>Skipped: ${exact(times)}, because ${withCommands(why)}.</p>`)}</div>
    ${note && html`<p class="warning note">${note}</p>`}
    <${RetryEffects} of=${counted.effects} />
    ${more && verb !== "delete" && (state === "parked" || verb === "redrive") && html`<p>This preview covers the first ${exact(matched)}.</p>`}
    ${held > 0 && html`<${IncludeErrbacks} what=${plural(held, "task")} effects=${counted.effects} value=${isIncluded} change=${setIncluded} />`}
    ${verb === "move" && html`<${Target} vhost=${queue.vhost} value=${to} change=${setTo} />`}
    ${verb !== "delete" && matched >= RATE_LIMIT_FROM && html`<${Entry}
      label="Rate limit (messages per second), to avoid overloading workers" type="number" min="1" placeholder="no limit"
      value=${rate} change=${setRate}
    />`}
  <//>`;
}

function Target({ vhost, value, change }) {
  const { data } = useLive("queues");
  const names = (data ?? []).filter((queue) => queue.vhost === vhost && !queue.exclusive);
  return html`<${Entry} label="Destination queue" list="targets" value=${value} change=${change} />
    <datalist id="targets">${names.map((queue) => html`<option key=${queue.name} value=${queue.name} />`)}</datalist>`;
}

// --- Queues ----------------------------------------------------------------------------------

export function DeleteQueue({ queue, close }) {
  const { vhost, name } = queue;
  const within = queue.ready + queue.scheduled + queue.checked_out + queue.parked;
  const work = async () => {
    await request(pathOf(["queues", vhost, name]), { method: "DELETE" });
    location.hash = "#/queues";
    return { text: `Queue ${name} was deleted.` };
  };
  return html`<${Confirm} title="Delete this queue?" button="Delete queue" danger name=${name} work=${work} close=${close}>
    <p>
      ${within ? `${plural(within, "message")} in it will be lost.` : "The queue is empty."}
      ${queue.consumers > 0 && ` ${plural(queue.consumers, "consumer")} will be canceled.`}
    </p>
  <//>`;
}

/** The dialog that pauses or resumes a queue. */
export function PauseQueue({ queue, close }) {
  const { vhost, name, settings } = queue;
  const verb = settings.paused ? "resume" : "pause";
  const work = async () => {
    const { reason } = await request(pathOf(["queues", vhost, name, verb]), { method: "POST", body: {} });
    if (queue.paused_by_restore) return { text: "All delivery is still paused after a restore. Run raftmq cluster resume." };
    if (reason) return { text: `Queue ${name} is still paused.`, warnings: [reason] };
    return { text: `Queue ${name} ${settings.paused ? "was resumed" : "was paused"}.` };
  };
  const label = settings.paused ? "Resume" : "Pause";
  return html`<${Confirm} title=${`${label} this queue?`} button=${`${label} queue`} work=${work} close=${close}>
    <p>A paused queue accepts messages but does not deliver them. Workers finish the tasks they have already received.</p>
  <//>`;
}

const skippedLines = (skipped = {}) => Object.entries(skipped).map(([why, count]) => `${exact(count)}: ${why}`);

/** Add a warning to the result of `work` if a full cluster may discard `count` removed tasks. */
export function withUnfinalized(reply, count) {
  if (!count) return reply;
  const warning = `Not finalized yet: ${plural(count, "task")}. The cluster is full, so it may discard them, which leaves them PENDING without calling their errbacks. Start a worker for the queue.`;
  return { text: reply.text, warnings: [warning, ...skippedLines(reply.skipped).map((line) => `Skipped ${line}`)] };
}
