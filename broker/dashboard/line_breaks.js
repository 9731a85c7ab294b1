// Lets names such as shop.cart.add_items wrap between their parts, which browsers treat as one word.
// Task names are also shortened; see short_names.js.
//
// Each break point is a zero-width space that CSS generates, so it is not copied with the text. With
// <wbr>, Chromium would ignore `white-space: nowrap` and add spaces to the name for screen readers.

import { h } from "./vendor/preact.js";
import { ShortName, isTaskName } from "./short_names.js";

// Browsers cannot rank break points. To prefer dots, only a part that is too long for the narrowest
// column also breaks after underscores.
const PART_MAX = 18;
const TEXT_MAX = 2000; // longer strings are data, and would need too many elements
const PART = /[\p{L}\p{N}_]+(?:\.(?=[\p{L}_]))?/gu;
const DOTTED = /[\p{L}\p{N}_-]+(?:\.[\p{L}\p{N}_-]+)*/gu;
const UNCHANGED = ["option", "textarea", "pre", "svg"];

function withBreaks(text) {
  const ends = [];
  for (const { 0: part, index } of text.matchAll(PART)) {
    if (part.length > PART_MAX) for (const gap of part.matchAll(/[^_]_+(?=[^_.])/g)) ends.push(index + gap.index + gap[0].length);
    if (part.endsWith(".")) ends.push(index + part.length);
  }
  if (!ends.length) return text;
  // One element, so that the pieces do not become separate items of a flex or grid container.
  return h("span", null, [0, ...ends].flatMap((start, i) => [i > 0 && h("span", { class: "soft-break" }), text.slice(start, ends[i])]));
}

function withShortNames(text) {
  const pieces = [];
  let end = 0;
  for (const { 0: name, index } of text.matchAll(DOTTED)) {
    if (!name.includes(".") || !isTaskName(name)) continue;
    pieces.push(withBreaks(text.slice(end, index)), h(ShortName, { of: name, format: withBreaks }));
    end = index + name.length;
  }
  return end ? h("span", null, pieces, withBreaks(text.slice(end))) : withBreaks(text);
}

/** Shorten task names and add break points, in a string or in markup. Nested components are left unchanged. */
export function breakable(content) {
  if (typeof content === "string") return content.length > TEXT_MAX ? content : withShortNames(content);
  if (Array.isArray(content)) return content.map(breakable);
  if (typeof content?.type !== "string" || UNCHANGED.includes(content.type)) return content;
  // As in Preact, only an object without a constructor is markup, so JSON data never is.
  if (content.constructor) return content;
  const { type, props, key, ref } = content;
  return h(type, { ...props, key, ref }, breakable(props.children));
}
