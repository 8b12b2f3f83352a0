// Adapts the theme's search, which starts its only Worker after this script has run.
"use strict";

{
  // Browsers do not start a worker from a file:// URL, so build.py puts the worker's code here.
  const code = "SEARCH_WORKER_CODE";

  // The index omits such words, so they would only match as prefixes: "out" would find "outage".
  const stopWords = /(?<!\S)(a|an|and|can|do|for|how|i|in|is|it|my|no|not|of|on|or|out|the|to|with)\s/gi;

  /**
   * Returns a query without operators. The search would read `--input` as "without input", and `error:` as a field.
   * @param {string} query
   */
  const plainWords = (query) =>
    query
      .replace(/--(\w[\w-]*)/g, (_, option) => option.replaceAll("-", "*"))
      .replace(/[-+:^~]+/g, " ")
      .replace(stopWords, "")
      .trim();

  window.Worker = class extends Worker {
    constructor() {
      super(URL.createObjectURL(new Blob([code], { type: "text/javascript" })));
    }

    /** @param {{ data?: unknown }} message */
    postMessage(message) {
      const data = typeof message.data === "string" ? plainWords(message.data) : message.data;
      super.postMessage({ ...message, data });
    }
  };
}
