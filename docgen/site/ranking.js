// Ranks the results of Sphinx's search, which by default puts any Python name above any page.
//
// The rank depends on the kind of page and on where it has all the words of the query. Guides of
// equal rank are ordered by how often they use the words (GUIDE_WORDS, from search.py).
{
  const RANKS = {
    guide: { title: 12, exactHeading: 10, heading: 9, often: 6, text: 4 },
    reference: { title: 11, exactHeading: 7, heading: 5, text: 3 },
    project: { title: 8, exactHeading: 2, heading: 1, text: 0 }, // internals, changelog and so on
  };
  const PYTHON_NAME_RANK = 13; // only for a query that cannot be an ordinary word
  const OFTEN = 3;

  const stems = (text) => {
    const stemmer = new Stemmer();
    const ignored = new Set(stopwords);
    return splitQuery(text.toLowerCase())
      .filter((word) => !ignored.has(word))
      .map((word) => stemmer.stemWord(word));
  };

  Scorer.score = ([page, label, , , score, , kind]) => {
    const query = new URLSearchParams(location.search).get("q").trim();
    const isIdentifier = /[_.]|[a-z][A-Z]/.test(query);
    const words = stems(query);
    const hasWords = (text) => words.every((word) => stems(text).includes(word));
    const uses = Math.min(99, ...words.map((word) => Number(GUIDE_WORDS[page]?.[word]) || 0));

    const rank = () => {
      if (kind === "object" && isIdentifier && `.${label}`.endsWith(`.${query}`))
        return PYTHON_NAME_RANK + (label === `raftmq.${query}` ? 1 : 0);
      if (page.startsWith("api/")) return RANKS.reference.text;

      const isReference = page === "index" || page.startsWith("docs/reference/");
      const ranks = RANKS[page in GUIDE_WORDS ? "guide" : isReference ? "reference" : "project"];
      const [title, heading] = label.split(" > ");
      if (heading && stems(heading).join() === words.join()) return ranks.exactHeading;
      if (heading) return hasWords(heading) ? ranks.heading : ranks.text;
      if (hasWords(title)) return ranks.title;
      // Sphinx gives this score if any one word is in a heading, which says little about a phrase.
      if (words.length === 1 && score >= Scorer.title) return ranks.heading;
      return uses >= OFTEN ? ranks.often : ranks.text;
    };
    return rank() * 10_000 + uses * 100 + score;
  };
}
