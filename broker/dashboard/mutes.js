// The dialog that mutes a health warning, and the table of mutes.

import { html, useState } from "./vendor/preact.js";
import { request, hasRole } from "./live.js";
import { Entry, Time } from "./parts.js";
import { Confirm } from "./confirm.js";
import { breakable } from "./line_breaks.js";
import { Table } from "./tables.js";

const mayChange = (target) => hasRole(target.vhost, "operator");

/** Return whether a mute covers a task or schedule entry, or a whole virtual host. For rows that /overview does not provide. */
export const isMuted = (mutes, check, vhost, name) =>
  mutes.some((each) => each.check === check && each.vhost === vhost && (!kindOf(each) || each[kindOf(each)] === name));

const kindOf = (target) => ["task", "queue", "worker", "node", "limit", "entry"].find((kind) => target[kind]);
const placeText = (vhost) => (vhost === "*" ? "the cluster" : `virtual host ${vhost}`);

function scopeText(target) {
  const { vhost } = target, kind = kindOf(target);
  if (!kind) return vhost === "*" ? "the whole cluster" : `all of virtual host ${vhost}`;
  return `${kind} ${target[kind]}${["/", "*"].includes(vhost) ? "" : ` in virtual host ${vhost}`}`;
}

/** kind: what the check can be narrowed to, if anything. */
function effectText(target, kind) {
  if (kindOf(target)) return `Only ${scopeText(target)} is muted. Other ${kind === "entry" ? "entries" : `${kind}s`} are still reported.`;
  if (kind) return `Every ${kind} in ${placeText(target.vhost)} is muted, including those that are affected later.`;
  return `All warnings of this check in ${placeText(target.vhost)} are muted, including new ones.`;
}

async function change(verb, target, more) {
  const { check, vhost } = target, kind = kindOf(target);
  const body = { check, ...(vhost !== "*" && { vhost }), ...(kind && { [kind]: target[kind] }), ...more };
  await request(`warnings/${verb}`, { method: "POST", body });
  return { text: `${check} was ${verb}d for ${scopeText(target)}.` };
}

/** open(Dialog, props): shows a dialog. */
export function MuteButton({ finding, open }) {
  const targets = (finding.targets ?? []).filter(mayChange);
  return targets.length > 0 && html`<button onClick=${() => open(MuteWarning, { targets })}>Mute…</button>`;
}

function MuteWarning({ targets, close }) {
  const all = [...targets, ...targets.map(({ check, vhost }) => ({ check, vhost }))];
  const choices = new Map(all.map((each) => [scopeText(each), each]));
  const [chosen, choose] = useState(scopeText(targets[0]));
  const [duration, setDuration] = useState("1d");
  const work = () => change("mute", choices.get(chosen), { duration, force: true });
  return html`<${Confirm} title="Mute this warning?" button="Mute warning" ready=${Boolean(duration)} atOnce work=${work} close=${close}>
    <p>This mutes <b>${targets[0].check}</b> on the dashboard, in the doctor command and for the webhook. Prometheus alerts are not affected.</p>
    <label class="field"><span>Applies to</span>
      <select value=${chosen} onChange=${(event) => choose(event.target.value)}>
        ${[...choices.keys()].map((text) => html`<option key=${text} value=${text}>${text}</option>`)}
      </select>
    </label>
    <p aria-live="polite"><bdi>${effectText(choices.get(chosen), kindOf(targets[0]))}</bdi></p>
    <${Entry} label="Duration, such as 30m, 2h or 7d" value=${duration} change=${setDuration} />
  <//>`;
}

const UnmuteWarning = ({ mute, close }) => html`<${Confirm}
  title="Unmute this warning?" button="Unmute warning" atOnce work=${() => change("unmute", mute)} close=${close}
><p><b>${mute.check}</b> will be reported again for <bdi>${scopeText(mute)}</bdi>.</p><//>`;

/** A table of the mutes from /overview, which is hidden if there are none. */
export function MutedWarnings({ mutes }) {
  const [chosen, choose] = useState(null);
  const until = (each) => html`Until <${Time} ms=${each.until_ms} />${each.by && html` by <bdi>${each.by}</bdi>`}`;
  const button = (each) => mayChange(each) && html`<div class="buttons"><button onClick=${() => choose(each)}>Unmute…</button></div>`;
  const warning = (each) => html`<div><b>${each.check}</b> for <bdi>${scopeText(each)}</bdi></div>
    ${each.findings.map(({ text }) => html`<div class="faint"><bdi>${text}</bdi></div>`)}
    ${!each.findings.length && html`<div class="faint">No current warning.</div>`}
    <div class="narrow"><div>${until(each)}</div>${button(each)}</div>`;
  const columns = [
    { name: "Warning", wraps: true, cell: (each) => breakable(warning(each)) },
    { name: "Muted", rank: 2, cell: until },
    { name: "", number: true, rank: 2, cell: button },
  ];
  return html`<section hidden=${!mutes.length}>
    ${mutes.length > 0 && html`<h2>Muted warnings</h2>
      <${Table} label="Muted warnings" columns=${columns} rows=${mutes} id=${(each) => `${each.check} ${scopeText(each)}`} />`}
    ${chosen && html`<${UnmuteWarning} mute=${chosen} close=${() => choose(null)} />`}
  </section>`;
}
