// Shared components and formatters: numbers, times, names, form fields and dialogs.
//
// Names, arguments and tracebacks are untrusted, so they are only ever inserted as text.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { breakable } from "./line_breaks.js";
import { learnTaskName } from "./short_names.js";

// --- Numbers and times -----------------------------------------------------------------------

export const SHORT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const EXACT = new Intl.NumberFormat("en");
export const DAY = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short" });
export const CLOCK = new Intl.DateTimeFormat(undefined, { timeStyle: "medium", hourCycle: "h23" });

export const exact = (number) => EXACT.format(number);
export const plural = (number, noun) => `${exact(number)} ${noun}${number === 1 ? "" : "s"}`;

/** An abbreviated number, such as 1.2M, with the exact value in its tooltip. */
export function Count({ of }) {
  if (of === null || of === undefined) return html`<span class="faint">–</span>`;
  if (of < 1000) return html`<span class=${of ? "" : "faint"}>${of}</span>`;
  return html`<span title=${exact(of)}>${of < 10000 ? exact(of) : SHORT.format(of)}</span>`;
}

export function Rate({ of }) {
  const text = !of ? "0" : of < 10 ? of.toFixed(1) : SHORT.format(Math.round(of));
  return html`<span class=${of ? "" : "faint"}>${text}</span>`;
}

export function bytes(number) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let unit = 0;
  while (number >= 1024 && unit < units.length - 1) {
    number /= 1024;
    unit += 1;
  }
  return `${number < 10 && unit ? number.toFixed(1) : Math.round(number)} ${units[unit]}`;
}

/** Return [number, unit] in the largest unit that gives at least 2, as wire/status.py does. */
function inLargestUnit(seconds) {
  const [unit, size] = [["d", 86400], ["h", 3600], ["min", 60]].find(([, each]) => seconds >= 2 * each) ?? ["s", 1];
  return [Math.max(0, seconds) / size, unit];
}

/** Format a duration with at most two units: 45 s, 3 min, 2 h 10 min, 5 d. */
export function span(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  if (seconds < 1) return "< 1 s";
  const [number, unit] = inLargestUnit(seconds);
  const minutes = unit === "h" && number < 10 && Math.floor(seconds / 60) % 60;
  return `${exact(Math.floor(number))} ${unit}${minutes ? ` ${minutes} min` : ""}`;
}

/** Format a run time or wait time, with tenths below 10: 0.4 ms, 126 ms, 1.5 s, 3.3 min. */
export function duration(seconds) {
  if (!seconds) return seconds === 0 ? "0" : "–";
  const [number, unit] = seconds < 0.9995 ? [1000 * Math.max(0, seconds), "ms"] : inLargestUnit(seconds);
  const scale = number < 10 ? 10 : 1;
  return `${Math.round(number * scale) / scale} ${unit}`;
}

/** Format a percentage, never rounding to 0% or 100%. */
export function share(part, whole) {
  const percent = Math.round((100 * part) / whole);
  return part && !percent ? "< 1%" : part < whole && percent === 100 ? "> 99%" : `${percent}%`;
}

export const errorText = ({ error, message }) => [error, message].filter(Boolean).join(": ");

export const ago = (ms) => span((Date.now() - ms) / 1000);

/** A timestamp in the browser's time zone. The date is omitted if it is today. */
export function Time({ ms }) {
  if (!ms) return html`<span class="faint">–</span>`;
  const date = new Date(ms);
  if (Number.isNaN(date.getTime())) return html`<span>${ms} ms</span>`; // outside the range of Date
  const today = date.toDateString() === new Date().toDateString();
  const text = today ? CLOCK.format(date) : `${DAY.format(date)} ${CLOCK.format(date)}`;
  return html`<time dateTime=${date.toISOString()} title=${date.toISOString()}>${text}</time>`;
}

/** A name with isolated text direction, truncated by CSS if it is too long. isTask: marks a task name that is not from a `task` field. */
export function Name({ of, href, isTask }) {
  if (isTask && of) learnTaskName(of);
  const text = html`<bdi title=${of}>${breakable(of || "(no name)")}</bdi>`;
  return href ? html`<a class="name" href=${href}>${text}</a>` : html`<span class="name">${text}</span>`;
}

/** An error in a list. It takes at most two lines, and its tooltip has the whole text. */
export const ErrorText = ({ of, title = of }) => html`<bdi class="error-text" title=${title}>${breakable(of)}</bdi>`;

/** Render the commands that a node's sentence quotes in backticks as code. Other backticks may be user text, and stay. */
export const withCommands = (text) => text.split(/`((?:celery|raftmq) [^`]+)`/).map((part, i) => (i % 2 ? html`<code>${part}</code>` : part));

// --- Notices and headings --------------------------------------------------------------------

// These components always return an element, even a hidden one, because Preact misorders the
// siblings of a component whose element disappears.

/** Show the loading state or error of a request. data: the last data received, if any. */
export function RequestStatus({ fault, data }) {
  if (!fault && !data) return html`<p class="faint waiting">Loading…</p>`;
  if (!fault?.status) return html`<p hidden></p>`; // the banner already reports the lost connection
  return html`<p class="fault">${fault.isUnsupportedByNode && "This page requires a newer version of the node. "}${breakable(fault.message)}</p>`;
}

export function Heading({ title, children }) {
  useEffect(() => {
    document.title = `${title} – RaftMQ`;
  }, [title]);
  return html`<div class="heading"><h1><bdi>${breakable(title)}</bdi></h1>${children}</div>`;
}

/** A list of labels and values. */
export function Facts({ of }) {
  const shown = of.filter((fact) => fact && fact[1] !== "" && fact[1] != null);
  return html`<dl class="facts">
    ${shown.map(([word, value], at) => html`<div key=${typeof word === "string" ? word : at}><dt>${word}</dt><dd>${breakable(value)}</dd></div>`)}
  </dl>`;
}

/** of: [id, text, count, icon] for each tab; the count (a number or an element) and the icon element are optional. */
export function Tabs({ of, chosen, choose, label }) {
  const place = useRef(null);
  useEffect(() => place.current.querySelector("[aria-selected=true]")?.scrollIntoView({ block: "nearest", inline: "nearest" }), [chosen]);
  return html`<div class="tabs" role="tablist" aria-label=${label} ref=${place}>
    ${of.map(
      ([id, text, count, icon]) => html`<button
        key=${id}
        role="tab"
        aria-selected=${id === chosen}
        onClick=${() => choose(id)}
      >
        ${icon}<span data-text=${text}>${text}</span>${count !== undefined && html`<span class="count">${count?.props ? count : html`<${Count} of=${count} />`}</span>`}
      </button>`,
    )}
  </div>`;
}

/** A filter input. rest: the debounce delay in ms before `change` is called. */
export function Field({ label, value, change, main, rest = 0, ...more }) {
  const [text, setText] = useState(value);
  const timer = useRef(0);
  const place = useRef(null);
  // While the user is typing, the input may be newer than the URL.
  useEffect(() => {
    if (document.activeElement !== place.current) setText(value);
  }, [value]);
  const typed = (event) => {
    const next = event.target.value;
    setText(next);
    clearTimeout(timer.current);
    if (rest) timer.current = setTimeout(() => change(next), rest);
    else change(next);
  };
  const left = () => {
    clearTimeout(timer.current);
    if (text !== value) change(text);
  };
  return html`<label class="field">
    <span>${label}</span>
    <input
      ref=${place}
      type="search"
      value=${text}
      onInput=${typed}
      onBlur=${left}
      data-main=${main}
      autocomplete="off"
      spellcheck=${false}
      ...${more}
    />
  </label>`;
}

/** A labeled input for dialogs. */
export const Entry = ({ label, value, change, ...more }) => html`<label class="field">
  <span>${breakable(label)}</span>
  <input value=${value} onInput=${(event) => change(event.target.value)} autocomplete="off" spellcheck=${false} ...${more} />
</label>`;

// --- Dialogs ---------------------------------------------------------------------------------

export function Dialog({ title, close, children }) {
  const place = useRef(null);
  useEffect(() => {
    const before = document.activeElement;
    place.current.showModal();
    return () => queueMicrotask(() => before?.focus?.()); // the page is inert until the dialog is removed
  }, []);
  return html`<dialog ref=${place} onClose=${close} aria-label=${title}>
    <h2>${breakable(title)}</h2>
    ${breakable(children)}
  </dialog>`;
}
