// Displays bidirectional control characters as escapes, such as \u202e.
//
// Inside a name, they would reverse the rest of the sentence. <bdi> is not enough, because the node
// sends whole sentences that contain names, and U+2069 ends the isolation. Only the displayed text
// changes, so links and requests keep the real name.

const CONTROLS = /[\u061c\u200e\u200f\u202a-\u202e\u2066-\u2069]/g;

const escaped = (text) => text.replace(CONTROLS, (control) => `\\u${control.charCodeAt(0).toString(16).padStart(4, "0")}`);

function revealIn(node) {
  const property = node.nodeType === Node.TEXT_NODE ? "data" : "title";
  const text = node[property];
  // Assignments trigger the observer too, so assign only if the text changes.
  if (typeof text === "string" && escaped(text) !== text) node[property] = escaped(text);
}

function revealBelow(node) {
  revealIn(node);
  node.childNodes.forEach(revealBelow);
}

/** Escape the control characters in all text and tooltips under `root`, before each paint. */
export function revealBidiControls(root) {
  new MutationObserver((changes) => {
    for (const { target, addedNodes } of changes) {
      revealIn(target);
      addedNodes.forEach(revealBelow);
    }
  }).observe(root, { subtree: true, childList: true, characterData: true, attributeFilter: ["title"] });
}
