// The main navigation, and the links to the pages of the current section.

import { html } from "./vendor/preact.js";
import { linkTo } from "./live.js";
import { Icon } from "./icons.js";

/** sections: [{name, icon, pages: [[path, name], …]}]. path: the current page. */
export function Sections({ sections, path, vhost }) {
  return html`<nav class="sections" aria-label="Sections">
    ${sections.map(({ name, icon, pages }) => html`<a
      key=${name}
      href=${linkTo([pages[0][0]], { vhost })}
      aria-current=${pages.some(([each]) => each === path) ? "true" : undefined}
    ><${Icon} of=${icon} />${name}</a>`)}
  </nav>`;
}

export function SectionPages({ sections, path, vhost }) {
  const pages = sections.find((section) => section.pages.some(([each]) => each === path))?.pages ?? [];
  return html`<nav class="pages" aria-label="Pages" hidden=${pages.length < 2}>
    ${pages.map(([each, name]) => html`<a key=${each} href=${linkTo([each], { vhost })} aria-current=${each === path ? "page" : undefined}>${name}</a>`)}
  </nav>`;
}
