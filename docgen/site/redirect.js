// Follows the link that manual.py leaves in place of a moved page or section.
document.addEventListener("DOMContentLoaded", () => {
  if (document.getElementById(location.hash.slice(1))) return;
  // Sphinx and GitHub treat the punctuation and leading digits of a heading differently.
  const normalize = (anchor) => anchor.replace(/^[^a-z]+|[^a-z0-9]/g, "");
  const marker = [...document.querySelectorAll("[data-moved]")].findLast(
    ({ dataset }) => !dataset.moved || normalize(dataset.moved) === normalize(location.hash),
  );
  if (!marker) return;
  const link = marker.querySelector("a");
  location.replace(link.hash ? link.href : link.href + location.hash);
});
