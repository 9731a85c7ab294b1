// Shows each task name as its shortest ending that is unambiguous on the page.
//
// Task names are learned from the node's responses, so that they are also found inside sentences.
// The start of a name stays in the document with no width, so it is copied, searched and read aloud.

import { h, useLayoutEffect, useReducer } from "./vendor/preact.js";

const KNOWN_MAX = 10000; // beyond this, the names that were seen least recently are shown in full
const TASK_FIELD = /"task":\s*"([^"\\]+)"/g;

const known = new Set();

export const isTaskName = (text) => known.has(text);

export function learnTaskName(name) {
  known.delete(name);
  known.add(name);
  if (known.size > KNOWN_MAX) known.delete(known.values().next().value);
}

/** Learn the value of every `task` field in a JSON text. */
export function learnTaskNames(json) {
  for (const [, name] of json.matchAll(TASK_FIELD)) learnTaskName(name);
}

const shown = new Map(); // last part -> each name with that part -> the update function of each of its elements

const lastPartOf = (name) => name.slice(name.lastIndexOf(".") + 1);

/** Return the index at which the shortest unambiguous ending of a name starts. */
function endingStart(name) {
  const others = [...(shown.get(lastPartOf(name))?.keys() ?? [])].filter((other) => other !== name);
  for (let dot = name.lastIndexOf("."); dot > 0; dot = name.lastIndexOf(".", dot - 1)) {
    const ending = name.slice(dot + 1);
    if (!known.has(ending) && !others.some((other) => other.endsWith(`.${ending}`))) return dot + 1;
  }
  return 0;
}

/** Note that an element shows a name, and update the names that it may make ambiguous. Return the inverse. */
function register(name, update) {
  const last = lastPartOf(name);
  const alike = shown.get(last) ?? new Map();
  const updates = alike.get(name) ?? new Set();
  const updateAlike = () => alike.forEach((all) => all.forEach((each) => each()));
  shown.set(last, alike.set(name, updates.add(update)));
  if (alike.size > 1) (updates.size === 1 ? updateAlike : update)(); // it may have been rendered before the others registered
  return () => {
    updates.delete(update);
    if (updates.size) return;
    alike.delete(name);
    updateAlike();
    if (!alike.size) shown.delete(last);
  };
}

/** A task name. format(text): renders each of its two pieces. */
export function ShortName({ of: name, format }) {
  const [, update] = useReducer((count) => count + 1, 0);
  useLayoutEffect(() => register(name, update), [name]);
  const start = endingStart(name);
  return h("span", { class: "task-name", title: name }, h("span", { class: "prefix" }, format(name.slice(0, start))), format(name.slice(start)));
}

/** Show the full task names of the link or row that has the keyboard focus, which a `title` does not. */
export function showFullNamesOnFocus() {
  const tip = Object.assign(document.createElement("div"), { className: "full-names", hidden: true, ariaHidden: "true" });
  document.body.append(tip);
  const hide = () => (tip.hidden = true);
  document.addEventListener("focusin", ({ target }) => {
    const names = target.matches("main :is(a, button, tr):focus-visible:not(dialog *)") ? [...target.querySelectorAll(".task-name")] : [];
    tip.hidden = !names.length;
    if (tip.hidden) return;
    tip.textContent = [...new Set(names.map((each) => each.title))].join("\n");
    tip.style.left = "0"; // to measure its width without wrapping at the edge
    const { left, bottom } = names[0].getBoundingClientRect();
    tip.style.left = `${Math.max(0, Math.min(left, document.body.clientWidth - tip.offsetWidth - 8))}px`;
    tip.style.top = `${bottom + scrollY + 4}px`;
  });
  document.addEventListener("focusout", hide);
  document.addEventListener("keydown", ({ key }) => key === "Escape" && hide());
  window.addEventListener("hashchange", hide);
}
