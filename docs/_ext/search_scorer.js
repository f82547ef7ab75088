// Ranks search results. Sphinx gives most pages the same score, and would then list them alphabetically.
var Scorer = {
  score: ([page, , , , score, , kind]) => {
    if (/^(docs\/internals\/|docs\/CONTRIBUTING|ARCHITECTURE|CHANGELOG)/.test(page)) {
      return kind === "title" ? score : score / 4;
    }
    if (kind === "title") return score + 10; // a heading contains the whole query
    if (page === "docs/reference/glossary") return score - 1; // has a heading for almost every term
    return page.startsWith("docs/getting-started/") ? score + 1 : score;
  },

  // Sphinx's default weights, which a custom scorer must repeat.
  objNameMatch: 11,
  objPartialMatch: 6,
  objPrio: { 0: 15, 1: 5, 2: -5 },
  objPrioDefault: 0,
  title: 15,
  partialTitle: 7,
  term: 5,
  partialTerm: 2,
};
