// A search that takes several requests, and its progress bar.
//
// The node searches for a limited time and returns its matches so far, possibly none, with a cursor.
// The page keeps requesting until it has a screenful of rows. The result does not refresh automatically.

import { html, useEffect, useRef, useState } from "./vendor/preact.js";
import { request, pathOf } from "./live.js";
import { Time, plural } from "./parts.js";

const INITIAL_SEARCH = { rows: [], next: [], left: 0, most: 0, scanned: 0, isBusy: true, fault: null };

/**
 * Search the route "history" or "tasks". size: the number of rows to find at a time.
 * Returns {rows, next, left, most (peak of `left`), scanned, now_ms, isBusy, fault, more, stop, refresh}.
 */
export function useSearch(route, filters, size) {
  const path = pathOf([route], filters);
  const [found, setFound] = useState({ ...INITIAL_SEARCH, path });
  const end = useRef(null);
  const search = async (from) => {
    end.current?.abort();
    const { signal } = (end.current = new AbortController());
    const wanted = from.rows.length + size;
    let now = { ...from, path, isBusy: true, fault: null };
    try {
      while (now.next && now.rows.length < wanted) {
        setFound(now);
        const page = await request(pathOf([route], { ...filters, after: now.next.join(), limit: wanted - now.rows.length }), { signal });
        const { next, left = 0, scanned = 0, now_ms, unlisted } = page;
        const rows = [...now.rows, ...(page.runs ?? page.tasks)];
        now = { ...now, rows, next, left, now_ms, most: Math.max(now.most, left), scanned: now.scanned + scanned, unlisted: now.unlisted || unlisted, progress_unread: now.progress_unread || page.progress_unread };
        if (signal.aborted) return;
      }
      setFound({ ...now, isBusy: false });
    } catch (fault) {
      if (!signal.aborted) setFound({ ...now, isBusy: false, fault });
    }
  };
  const refresh = () => search({ ...INITIAL_SEARCH, at_ms: Date.now() });
  useEffect(() => {
    refresh();
    return () => end.current.abort();
  }, [path]);
  const stop = () => {
    end.current.abort();
    setFound((before) => ({ ...before, isBusy: false }));
  };
  return { ...(found.path === path ? found : INITIAL_SEARCH), more: () => search(found), stop, refresh };
}

/** The progress or result of a search. prefix: precedes the count if there are more rows. children: extra buttons. */
export function SearchSummary({ search: { rows, next, left, most, scanned, isBusy, fault, at_ms, stop, refresh }, noun, prefix, children }) {
  const progress = left > 0 ? `: ${plural(left, noun)} left` : scanned > 0 ? `: ${plural(scanned, noun)} checked` : "…";
  return html`<div class="buttons summary" hidden=${Boolean(fault) && !rows.length}>
    ${isBusy
      ? html`<progress key="bar" aria-label="Searching" ...${most > left ? { max: most, value: most - left } : {}}></progress>
          <span key="text" class=${left || scanned ? "" : "waiting"}>Searching${progress}</span>
          <button key="stop" onClick=${stop}>Stop</button>`
      : html`<span key="found">${next ? prefix : ""}${plural(rows.length, noun)}, as of <${Time} ms=${at_ms} />.</span>
          <button key="refresh" onClick=${refresh}>Refresh</button>`}
    <span key="more" class="buttons">${rows.length > 0 && children}</span>
  </div>`;
}
