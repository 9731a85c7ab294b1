// Icons, and the badges that show a task's state with one.

import { html } from "./vendor/preact.js";
import { labelOf } from "./labels.js";

const RING = "M8 1.75a6.25 6.25 0 1 0 .01 0";

/** Outlines on a 16 × 16 grid. */
const SHAPES = {
  overview: "M1.5 8.5h3l2-5.5 3 10 2-4.5h3",
  tasks: "M6 4h8M6 8h8M6 12h8M2.5 4h.1M2.5 8h.1M2.5 12h.1",
  queues: "M2 5l6-3 6 3-6 3zM2 8l6 3 6-3M2 11l6 3 6-3",
  workers: "M4 4h8v8H4zM6.5 1.5V4M9.5 1.5V4M6.5 12v2.5M9.5 12v2.5M1.5 6.5H4M1.5 9.5H4M12 6.5h2.5M12 9.5h2.5",
  cluster: "M2 2.5h12V7H2zM2 9h12v4.5H2zM4.5 4.75h.1M4.5 11.25h.1",
  running: `${RING}M6.75 5.5v5L10.5 8z`,
  queued: `${RING}M5.25 8h.1M8 8h.1M10.75 8h.1`,
  scheduled: `${RING}M8 4.75V8l2.25 1.5`,
  retrying: "M13.5 8a5.5 5.5 0 1 1-1.8-4.1L13.5 5.5M13.5 2v3.5H10",
  failed: `${RING}M5.75 5.75l4.5 4.5M10.25 5.75l-4.5 4.5`,
  succeeded: `${RING}M5.25 8.25l2 2 3.5-4.25`,
  paused: `${RING}M6.5 5.75v4.5M9.5 5.75v4.5`,
  skipped: `${RING}M5.25 8h5.5`,
  warning: "M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5h.01",
};

/** A decorative icon in the color of its text. of: a key of SHAPES. */
export const Icon = ({ of }) => html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${SHAPES[of]} /></svg>`;

/** The tone and icon of each state that a task, a run or a tab of the task list can have. */
const LOOKS = {
  running: ["chosen", "running"],
  held: ["chosen", "queued"],
  reserved: ["chosen", "queued"],
  queued: ["plain", "queued"],
  waiting: ["plain", "queued"],
  scheduled: ["plain", "scheduled"],
  paused: ["warning", "paused"],
  interrupted: ["plain", "paused"],
  hold: ["plain", "paused"],
  hung: ["warning", "warning"],
  retry: ["warning", "retrying"],
  retrying: ["warning", "retrying"],
  success: ["good", "succeeded"],
  succeeded: ["good", "succeeded"],
  ...Object.fromEntries(["failed", "failure", "crashed", "rejected", "lost", "dead"].map((state) => [state, ["critical", "failed"]])),
};

export const lookOf = (state) => (Object.hasOwn(LOOKS, state) ? LOOKS[state] : ["plain", "skipped"]);

/** A state's icon in the state's color, for use beside a label. */
export function StateIcon({ of }) {
  const [tone, icon] = lookOf(of);
  return html`<span class=${`tone is-${tone}`}><${Icon} of=${icon} /></span>`;
}

/** A badge with a state's icon. children: the text, which defaults to the state's name. */
export function StateBadge({ of, children = labelOf(of) }) {
  const [tone, icon] = lookOf(of);
  return html`<span class=${`word ${tone}`}><${Icon} of=${icon} />${children}</span>`;
}
