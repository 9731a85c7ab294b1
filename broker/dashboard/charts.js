// Time series charts: line charts, with gaps for unknown values, and stacked bar charts.
//
// A chart has its full height from the start, to avoid layout shifts. Hovering or using the arrow keys
// shows the values at one point in time. A short spike does not rescale the chart, because that would
// flatten the other values; instead, an arrow above the chart marks it and shows its peak. An interval
// that is still in progress is hatched. All times are Unix seconds.

import { html, useEffect, useReducer, useRef, useState } from "./vendor/preact.js";
import { isCurrent } from "./live.js";
import { CLOCK, DAY, SHORT, exact } from "./parts.js";

const DAY_S = 86400;
const STEPS_S = [5, 10, 30, 60, 300, 600, 900, 3600, 6 * 3600, DAY_S, 2 * DAY_S];

/** Return the grid line spacing: 1, 2 or 5 times a power of ten, giving about three lines. */
function stepTo(most) {
  const zeros = 10 ** Math.floor(Math.log10(most / 3));
  return zeros * [1, 2, 5, 10].find((digit) => 3 * digit * zeros >= most);
}

const multiples = (step, from, to) =>
  Array.from({ length: Math.floor(to / step) - Math.ceil(from / step) + 1 }, (_, i) => (Math.ceil(from / step) + i) * step);

/** Return the x-axis labels as [time, text], at round times in the browser's time zone. */
function ticksOf(begin, end) {
  const step = STEPS_S.find((each) => (end - begin) / each <= 5) ?? STEPS_S.at(-1);
  const offset = (time) => new Date(time * 1000).getTimezoneOffset() * 60;
  return multiples(step, begin - offset(begin), end - offset(begin)).map((local) => {
    const time = local + offset(step < DAY_S ? begin : local);
    return [time, step < DAY_S ? CLOCK.format(time * 1000).slice(0, step < 60 ? 8 : 5) : DAY.format(time * 1000)];
  });
}

const BURST = 5; // a spike exceeds this multiple of the typical maximum
const USUAL = 0.95; // the quantile that defines the typical maximum
const SPIKE_SAMPLES_MIN = 30; // minimum number of values needed to detect spikes

/** Return the top of the y-axis, which covers all values except spikes. */
export function topOf(lines, least = 1) {
  const most = lines.reduce((top, [, values]) => values.reduce((a, b) => Math.max(a, b), top), least);
  const usual = Math.max(...lines.map(([, values]) => {
    const known = values.filter(Boolean).sort((a, b) => a - b);
    return known.length < SPIKE_SAMPLES_MIN ? (known.at(-1) ?? 0) : known[Math.floor(USUAL * (known.length - 1))];
  }));
  return usual > 0 && most > Math.max(least, BURST * usual) ? 2 * usual : 1.1 * most;
}

const BURSTS = 3; // only this many of the highest spikes get a label

/** Return [index, peak] for each spike above `top`. The peak is null for unlabeled spikes. */
export function burstsOf(lines, top) {
  const found = [];
  for (const [, values] of lines)
    for (let i = 0, last = -2; i < values.length; i += 1) {
      if (values[i] <= top) continue;
      if (last !== i - 1) found.push([i, values[i]]);
      else if (values[i] > found.at(-1)[1]) found[found.length - 1] = [i, values[i]];
      last = i;
    }
  const apart = Math.max(2, lines[0][1].length / 20); // keeps labels from overlapping
  const highest = found.sort(([, a], [, b]) => b - a);
  return highest
    .filter(([i], at) => !highest.slice(0, at).some(([other]) => Math.abs(other - i) < apart))
    .map(([i, value], at) => [i, at < BURSTS ? value : null]);
}

const NAMED = 22; // maximum width of a deploy label, as a percentage of the chart

/** Draw a marker for each deploy. Where markers are close together, only the newest is labeled. */
function Deploys({ of, left }) {
  let free = 100 + NAMED;
  return of.map(({ name, at_ms }) => {
    const place = left(at_ms / 1000);
    const isBefore = place > 100 - NAMED;
    const isNamed = place + (isBefore ? 0 : NAMED) <= free;
    if (isNamed) free = place - (isBefore ? NAMED : 0);
    const side = isBefore ? { right: `${100 - place}%` } : { left: `${place}%` };
    return html`<i key=${`${at_ms} ${name}`} class=${`deploy ${isNamed ? "" : "unnamed"}`} style=${{ left: `${place}%` }}></i>
      ${isNamed && html`<bdi class="deployed" style=${{ ...side, maxWidth: `${NAMED}%` }}>${name}</bdi>`}`;
  });
}

/**
 * The shared chart frame: axes, legend, tooltip and keyboard handling.
 * times: the time of each value; with `step`, the start of each interval.
 * now: intervals that end after this are in progress. keys: the legend, as [[class, label]].
 * empty: placeholder text. draw(left): returns SVG content in coordinates from 0 to 100.
 * tooltipRows(i): returns tooltip rows as [[label, text]]. open(i): called on click or Enter.
 */
function Plot({ title, keys, times, step = 0, now, top, whole, label, bursts, deploys = [], empty, draw, tooltipRows, open, height }) {
  const [at, setAt] = useState(null); // a time rather than an index, because the data scrolls left
  const isDrawn = times.length > 1;
  const [begin, end] = [times[0], times.at(-1) + step];
  const left = (time) => (100 * (time - begin)) / (end - begin || 1);
  const middle = (i) => left(times[i] + step / 2);
  const isOpen = (i) => step > 0 && times[i] + step > now;
  const marks = deploys.filter(({ at_ms }) => begin <= at_ms / 1000 && at_ms / 1000 <= end);
  const indexAt = (time) => nearest(times, time - step / 2);
  const shown = at === null || !isDrawn ? -1 : indexAt(at);
  const timeAt = ({ currentTarget, clientX }) => {
    const { left: edge, width } = currentTarget.getBoundingClientRect();
    return begin + ((end - begin) * (clientX - edge)) / width;
  };
  const follow = (event) => setAt(timeAt(event));
  const press = (event) => {
    const last = times.length - 1;
    if (event.key === "Enter" && shown >= 0) open?.(shown);
    const next = { ArrowLeft: shown < 0 ? last : shown - 1, ArrowRight: shown < 0 ? last : shown + 1, Home: 0, End: last }[event.key];
    if (next === undefined || !isDrawn) return;
    event.preventDefault();
    setAt(times[Math.min(last, Math.max(0, next))] + step / 2);
  };
  // On a touch screen, tapping is the only way to see values, so it keeps the tooltip and opens nothing.
  const isMouse = (event) => event.pointerType === "mouse";
  const when = (time) => `${end - begin > DAY_S / 2 ? DAY.format(time * 1000) : ""} ${CLOCK.format(time * 1000).slice(0, step < 60 ? 8 : 5)}`;
  return html`<figure class="chart">
    <figcaption>${title}${keys.map(([kind, word]) => html`<span key=${word} class=${`key ${kind}`}>${word}</span>`)}</figcaption>
    <div
      class=${`plot ${open ? "opens" : ""}`} style=${{ height: `${height - 24}px` }} tabindex="0" role="group"
      aria-label=${`${title}: use the arrow keys to see values`}
      onPointerMove=${follow} onPointerDown=${follow} onPointerLeave=${(event) => isMouse(event) && setAt(null)}
      onPointerUp=${(event) => isDrawn && isMouse(event) && !event.button && open?.(indexAt(timeAt(event)))}
      onKeyDown=${press} onBlur=${() => setAt(null)}
    >
      <div class="layer">
        ${empty && html`<p class="faint">${empty}</p>`}
        ${isDrawn && multiples(Math.max(stepTo(top), whole ? 1 : 0), 0, empty ? 0 : top).map((tick) => html`<div
          key=${tick} class="level" style=${{ bottom: `${(100 * tick) / top}%` }}
        ><span>${label(tick)}</span></div>`)}
        ${isDrawn && ticksOf(begin, end).map(([time, text]) => html`<span key=${-time} style=${{ left: `${left(time)}%` }}>${text}</span>`)}
      </div>
      <svg viewBox="0 0 100 100" preserveAspectRatio="none" aria-hidden="true">${isDrawn && draw(left)}</svg>
      <div class="layer">
        ${isDrawn && isOpen(times.length - 1) && html`<i class="unfinished" style=${{ left: `${left(times.at(-1))}%` }}></i>`}
        ${isDrawn && bursts.map(([i, value]) => html`<b key=${times[i]} class="burst" style=${{ left: `${middle(i)}%` }}>
          ↑${value !== null && ` ${label(value)}`}
        </b>`)}
      </div>
      <div class="layer">${isDrawn && html`<${Deploys} of=${marks} left=${left} />`}</div>
      ${shown >= 0 && html`<div class="moment" style=${{ left: `${middle(shown)}%` }}>
        <output class=${middle(shown) > 50 ? "before" : ""}>
          ${when(times[shown])}${step > 0 && (isOpen(shown) ? " to now (in progress)" : ` to ${when(times[shown] + step)}`)}
          ${tooltipRows(shown).map(([word, text]) => html`<span key=${word}>${word} <b>${text}</b></span>`)}
          ${marks.filter(({ at_ms }) => indexAt(at_ms / 1000 + 1e-4) === shown).slice(0, 5).map(({ name, at_ms }) => html`<span key=${at_ms}>
            deploy <b><bdi>${name}</bdi></b> at ${CLOCK.format(at_ms)}
          </span>`)}
        </output>
      </div>`}
    </div>
  </figure>`;
}

const shortText = (value) => SHORT.format(value);
export const valueText = (value) => (value < 1 ? shortText(value) : exact(Math.round(10 * value) / 10));

/**
 * A line chart. lines: [[label, values]]; the tooltip shows `gap` for null values.
 * format: formats a value with its unit. least: the minimum y-axis range.
 * moreRows(i): returns further tooltip rows. Other props go to `Plot`.
 */
export function Chart({ times, lines, format, least, gap = "no data", moreRows = () => [], step = 0, height = 150, ...more }) {
  const top = topOf(lines, least);
  const path = (values, left) =>
    values.map((value, i) => {
      if (value === null) return "";
      const pen = i && values[i - 1] !== null ? "L" : "M";
      const place = `${left(times[i] + step / 2).toFixed(2)} ${(100 - (100 * Math.min(value, top)) / top).toFixed(2)}`;
      // Draw an isolated value as a dot.
      return pen === "M" && (values[i + 1] ?? null) === null ? `M${place}m-.3 0h.6` : `${pen}${place}`;
    }).join("");
  return html`<${Plot}
    empty=${times.length < 2 && "Collecting data…"} ...${more}
    times=${times} step=${step} height=${height} top=${top} label=${format ?? shortText} bursts=${burstsOf(lines, top)}
    keys=${lines.length > 1 ? lines.map(([word], i) => [`line${i}`, word]) : []}
    draw=${(left) => lines.map(([word, values], i) => html`<path key=${word} class=${`line${i}`} d=${path(values, left)} />`)}
    tooltipRows=${(i) => [...lines.map(([word, values]) => [word, values[i] === null ? gap : (format ?? valueText)(values[i])]), ...moreRows(i)]}
  />`;
}

const VISIBLE = 1; // minimum bar height in percent, so that one failure in a million is visible

/** Return the SVG paths of stacked bars. parts: [[class, label, counts]], bottom first. */
export function barsOf(parts, top, visible = VISIBLE) {
  const below = parts[0][2].map(() => 0);
  const highs = [...below];
  const width = 100 / below.length;
  const paths = parts.map(([kind, , counts]) => {
    const bars = counts.map((count, i) => {
      if (!count) return "";
      below[i] += count;
      const high = (highs[i] = Math.min(100, Math.max(highs[i] + visible, (100 * below[i]) / top)));
      return `M${((i + 0.08) * width).toFixed(2)} 100v${-high.toFixed(2)}h${(0.84 * width).toFixed(2)}V100z`;
    });
    return html`<path key=${kind} class=${`bars ${kind}`} d=${bars.join("")} />`;
  });
  return paths.reverse(); // every bar starts at the baseline, so the bottom part must be drawn last
}

/** A stacked bar chart of counts. parts: see `barsOf`. Other props go to `Plot`. */
export function Bars({ parts, height = 170, ...more }) {
  const sums = [["", more.times.map((_, i) => parts.reduce((sum, [, , counts]) => sum + counts[i], 0))]];
  const top = topOf(sums);
  return html`<${Plot}
    ...${more} height=${height} top=${top} whole label=${shortText} bursts=${burstsOf(sums, top)}
    keys=${[...parts.map(([kind, word]) => [`bars ${kind}`, word]), ["unfinished", "in progress"]]}
    draw=${() => barsOf(parts, top)}
  />`;
}

function nearest(times, at) {
  let best = 0;
  times.forEach((time, i) => {
    if (Math.abs(time - at) < Math.abs(times[best] - at)) best = i;
  });
  return best;
}

const TRAIL_S = 2;
const TRAIL = 1800; // number of samples kept

/** Sample polled data for a chart and return {times, rows}. Values are null while polling is paused. */
export function useSamples(data, pick) {
  const trail = useRef({ times: [], rows: [] });
  const [, draw] = useReducer((count) => count + 1, 0); // redraw even if the data is unchanged
  const latest = useRef(null);
  latest.current = data;
  useEffect(() => {
    const timer = setInterval(() => {
      if (latest.current === null) return;
      const { times, rows } = trail.current;
      const now = Date.now() / 1000;
      const row = pick(latest.current);
      const hasSlept = now - times.at(-1) > 3 * TRAIL_S;
      times.push(now);
      rows.push(isCurrent(latest.current) && !document.hidden && !hasSlept ? row : row.map(() => null));
      while (times[0] < now - TRAIL * TRAIL_S) {
        times.shift();
        rows.shift();
      }
      draw();
    }, 1000 * TRAIL_S);
    return () => clearInterval(timer);
  }, []);
  return trail.current;
}
