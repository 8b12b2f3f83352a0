// Adapts the theme's search, which starts its only Worker after this script has run, so that it answers questions.
// check.mjs tests the ranking.
"use strict";

{
  // Browsers do not start a worker from a file:// URL, so build.py puts the worker's code here.
  const code = "SEARCH_WORKER_CODE";

  // This replaces the theme's list, which has words that matter here, such as "all", "after" and "why".
  const stopWords = `a about also am an and any are as at be been but by can could did do does for from get give had
    have how i if in into is it its me my of on or our s should so some t than that the their them then there these
    they this to use using want was way we were what when where which while who will with would you your`.split(/\s+/);

  // Common synonyms and American spellings, with the manual's word for each.
  const synonyms = {
    task: "job",
    computer: "machine",
    pc: "machine",
    folder: "directory",
    specific: "particular",
    ram: "memory",
    neighbor: "neighbour",
    canceled: "cancel",
  };

  /**
   * Returns a word without its suffixes, so that "retry", "retries" and "retried" match. Unlike the theme's stemmer,
   * it leaves a stem unchanged, which matters because queries pass through it twice.
   * @param {string} word
   * @returns {string}
   */
  const stem = (word) => {
    const shorter = word
      .replace(/^([a-z]{2,}[^s])s$/, "$1")
      .replace(/^([a-z]{3,})(ation|ing|ed|e)$/, "$1")
      .replace(/^([a-z]{2,}([^s]))\2$/, "$1")
      .replace(/^([a-z]{3,})i$/, "$1y");
    return shorter === word ? word : stem(shorter);
  };

  const synonymStems = new Map(Object.entries(synonyms).map(([word, ours]) => [stem(word), stem(ours)]));

  /**
   * Returns the form in which the index stores a word.
   * @param {string} word
   */
  const toTerm = (word) => {
    const term = stem(word);
    return synonymStems.get(term) ?? term;
  };

  // This runs in the worker, before it builds the index. The theme turns off BM25's length normalisation (`b`), so long
  // sections would win merely by containing more words.
  const indexSettings = `
    const stem = ${stem};
    const synonymStems = new Map(${JSON.stringify([...synonymStems])});
    lunr.stemmer = (token) => token.update(${toTerm});
    lunr.stopWordFilter = lunr.generateStopWordFilter(${JSON.stringify(stopWords)});
    lunr.Pipeline.registerFunction(lunr.stemmer, "inflections");
    lunr.Pipeline.registerFunction(lunr.stopWordFilter, "questionWords");
    lunr.Builder.prototype.b = () => {};`;

  /**
   * Translates what the user typed into the theme's query syntax, in which `--input` would mean "without input".
   * A term with a weight (`^10`) matches whole words, and one without matches prefixes too.
   * @param {string} text
   */
  const toQuery = (text) => {
    const words = text.toLowerCase().match(/--\w+(-\w+)+|\d+(\.\d+)+|[\p{L}\p{N}_]+/gu) ?? [];
    const keywords = words.filter((word) => !stopWords.includes(word));
    const terms = (keywords.length > 0 ? keywords : words).map((word) =>
      word.startsWith("--") ? word.slice(2).replaceAll("-", "*") : toTerm(word),
    );
    // The user may still be typing the last word.
    return [...terms.map((term) => `${term}^10`), ...terms.slice(-1)].join(" ");
  };

  window.Worker = class extends Worker {
    constructor() {
      super(URL.createObjectURL(new Blob([code, `\n{${indexSettings}}`], { type: "text/javascript" })));
    }

    /** @param {{ data?: unknown }} message */
    postMessage(message) {
      const data = typeof message.data === "string" ? toQuery(message.data) : message.data;
      super.postMessage({ ...message, data });
    }
  };
}
