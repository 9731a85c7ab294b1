// Tables that freeze their row order while the pointer moves over them, to prevent misclicks.
//
//     new data --pointer idle or elsewhere-----> rows are shown in sort order
//              '--pointer moving over the table--> rows keep their positions: new rows are appended,
//                                                  and removed rows are grayed out until it is idle

import { html, useEffect, useReducer, useRef, useState } from "./vendor/preact.js";
import { CHANGED } from "./live.js";
import { exact } from "./parts.js";

const FREEZE_MS = 4000; // rows unfreeze this long after the last pointer movement

/** Freeze rows under the pointer. Returns {rows, gone: a Set of removed rows, aim: event handlers}. */
function useFrozenRows(rows, id, view) {
  const [, again] = useReducer((count) => count + 1, 0);
  const held = useRef(null); // {view, rows} from when the pointer started moving
  const shown = useRef(rows);
  const timer = useRef(0);
  const release = () => {
    clearTimeout(timer.current);
    if (held.current) again();
    held.current = null;
  };
  useEffect(() => {
    window.addEventListener(CHANGED, release); // show the user's own changes immediately
    return () => {
      window.removeEventListener(CHANGED, release);
      clearTimeout(timer.current);
    };
  }, []);
  const move = (event) => {
    if (event.pointerType === "touch") return;
    held.current ??= { view, rows: shown.current };
    clearTimeout(timer.current);
    timer.current = setTimeout(release, FREEZE_MS);
  };
  const gone = new Set();
  if (held.current && held.current.view !== view) held.current = null;
  if (!held.current) shown.current = rows;
  else {
    const now = new Map(rows.map((row) => [id(row), row]));
    const kept = held.current.rows.map((row) => {
      const next = now.get(id(row));
      if (!next) gone.add(row);
      now.delete(id(row));
      return next ?? row;
    });
    shown.current = [...kept, ...[...now.values()].slice(0, Math.max(0, rows.length - kept.length))];
  }
  return { rows: shown.current, gone, aim: { onPointerMove: move, onPointerLeave: release } };
}

const ROWS = 50; // initial number of rows; scrolling to the end shows more

/**
 * A sortable table with optional row selection.
 * columns: [{name, cell(row), by(row): sort key, number, title, wraps,
 *   rank: narrow screens hide rank 4 first, then 3, then 2}]
 * first: the initial row count. It disables infinite scrolling, for tables with content below them.
 * id: returns a row's stable key, so that updates preserve focus and text selection.
 * sort: a column name, prefixed with "-" for descending; null keeps the order. chosen: a Set of keys.
 * canChoose(row): whether a row has a checkbox.
 * view: identifies the data set, together with the URL. A change unfreezes the rows immediately.
 */
export function Table({ columns, rows, id, sort, onSort, chosen, choose, canChoose = () => true, empty, label, first, view = "" }) {
  const [most, setMost] = useState(first ?? ROWS);
  const name = sort?.replace(/^-/, "");
  const column = columns.find((each) => each.name === name && each.by);
  const ordered = column ? sorted(rows, column.by, sort[0] === "-") : rows;
  const { rows: placed, gone, aim } = useFrozenRows(ordered, id, `${location.hash} ${view}`);
  const shown = placed.slice(0, most);
  if (!placed.length) return html`<div><p class="empty">${empty}</p></div>`;
  // While rows are frozen, "all" means the displayed ones, not those that have arrived since.
  const choices = placed.filter((row) => canChoose(row) && !gone.has(row));
  const all = chosen && choices.length > 0 && choices.every((row) => chosen.has(id(row)));
  const chooseAll = () => choose(new Set(all ? [] : choices.map(id)));
  const chooseOne = (key) => {
    const next = new Set(chosen);
    if (!next.delete(key)) next.add(key);
    choose(next);
  };
  const head = (each) => {
    const order = each === column ? (sort[0] === "-" ? "descending" : "ascending") : undefined;
    const next = order ? (order === "descending" ? each.name : `-${each.name}`) : null;
    const click = () => onSort(next ?? (each.number ? `-${each.name}` : each.name));
    return html`<th key=${each.name} scope="col" class=${classOf(each)} aria-sort=${order} title=${each.title}>
      ${each.by && onSort ? html`<button onClick=${click}>${each.name}</button>` : each.name}
    </th>`;
  };
  return html`<div><div class="scroll">
      <table aria-label=${label}>
        <thead>
          <tr>
            ${chosen && html`<th class="choose">
              <input type="checkbox" checked=${all} onClick=${chooseAll} aria-label="Select all" />
            </th>`}
            ${columns.map(head)}
          </tr>
        </thead>
        <tbody ...${aim}>
          ${shown.map((row) => {
            const key = id(row);
            return html`<tr key=${key} tabindex="-1" inert=${gone.has(row)} aria-selected=${chosen ? chosen.has(key) : undefined}>
              ${chosen && html`<td class="choose">
                <input
                  hidden=${!canChoose(row)}
                  disabled=${!canChoose(row)}
                  type="checkbox"
                  checked=${chosen.has(key)}
                  onClick=${() => chooseOne(key)}
                  aria-label="Select"
                />
              </td>`}
              ${columns.map((each) => html`<td key=${each.name} class=${classOf(each)}>${each.cell(row)}</td>`)}
            </tr>`;
          })}
        </tbody>
      </table>
    </div>
    ${ordered.length > most && html`<${More} key=${most} shown=${most} of=${ordered.length} byItself=${!first} show=${() => setMost(2 * most)} />`}</div>`;
}

function More({ shown, of, byItself, show }) {
  const place = useRef(null);
  useEffect(() => {
    const seen = new IntersectionObserver(([entry]) => byItself && entry.isIntersecting && show());
    seen.observe(place.current);
    return () => seen.disconnect();
  }, []);
  return html`<p class="more" ref=${place}>Showing ${exact(shown)} of ${exact(of)}. <button onClick=${show}>Show more</button></p>`;
}

const classOf = (column) => `${column.number ? "number" : column.wraps ? "wraps" : ""} rank${column.rank ?? 1}`;

function sorted(rows, by, descending) {
  const sign = descending ? -1 : 1;
  const valued = rows.map((row) => [by(row) ?? -1, row]);
  valued.sort(([a], [b]) => (a < b ? -sign : a > b ? sign : 0));
  return valued.map(([, row]) => row);
}
