// Shows bidirectional control characters as escapes, such as \u202e.
//
// In a name, they would reverse the rest of the sentence. <bdi> is not enough: the node sends whole
// sentences that contain names, and U+2069 ends the isolation. Only the displayed text changes, so
// links and requests keep the real name.

const CONTROLS = /[\u202a-\u202e\u2066-\u2069]/g;

const escaped = (text) => text.replace(CONTROLS, (control) => `\\u${control.charCodeAt(0).toString(16)}`);

function revealIn(node) {
  const property = node.nodeType === Node.TEXT_NODE ? "data" : "title";
  const text = node[property];
  // An assignment is observed too, so it must happen only if it changes something.
  if (typeof text === "string" && escaped(text) !== text) node[property] = escaped(text);
}

function revealBelow(node) {
  revealIn(node);
  node.childNodes.forEach(revealBelow);
}

/** Keep all text and tooltips below `root` free of the controls. Runs before the browser paints. */
export function revealBidiControls(root) {
  new MutationObserver((changes) => {
    for (const { target, addedNodes } of changes) {
      revealIn(target);
      addedNodes.forEach(revealBelow);
    }
  }).observe(root, { subtree: true, childList: true, characterData: true, attributeFilter: ["title"] });
}
