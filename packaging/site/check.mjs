// Checks that the built site's search answers users' questions: node check.mjs SITE
// It runs the site's own scripts and index. Only the browser's Worker is simulated.

import { readFileSync } from "node:fs";
import { join } from "node:path";
import { createContext, runInContext } from "node:vm";

/**
 * Questions as users type them, most of them from reports about other job systems. A section answers a question if its
 * text matches the pattern.
 * @type {[string, RegExp][]}
 */
const QUESTIONS = [
  ["cancel all jobs", /job cancel --all/],
  ["refer to the last job without typing its id", /last\b.{0,30} your latest job/],
  ["print output of failed tasks only", /--status failed.*job show/],
  ["run a task on a specific worker", /--has .*--needs/],
  ["give a job a name", /submit --batch \w+ --/],
  ["schedule a job to start at a certain time", /--delay/],
  ["wait for a group of tasks to finish", /batch (show|results) \w+ --wait/],
  ["change number of parallel jobs while running", /batch set \w+ -j/],
  ["hold job", /batch pause/],
  ["Can I extend the walltime of a job that is already running?", /batch set \w+ --job-timeout/],
  ["progress bar python", /tqdm/],
  ["job array", /each .*::: 1\.\.\d+/],
  ["email", /--on-event/],
  ["My jobs are stuck in pending and never start", /mutirao why/],
  ["ModuleNotFoundError", /--project|--software|packages=/],
  ["use my conda environment on the workers", /(environment\.yml|conda).*--(project|software)|--project.*conda/],
  ["How do I request two GPUs?", /--needs gpu=\d/],
  ["add another computer to the cluster", /mutirao invite.*mutirao join/],
  ["upgrade to a new version", /[Uu]pgrad.*(mutirao up|invite --ssh)/],
  ["address already in use", /another --port/],
];
const REQUIRED_ANSWERS = 17;
const RESULTS_READ = 3;

/** The types of the messages between the theme and its worker. */
const SETUP = 0;
const QUERY = 2;

/** @typedef {{ location: string, title: string, text: string }} Section */

/**
 * Loads the site's search as a page does, and returns a function that finds the best section of each matching page.
 * The theme hides a page's other sections behind a link.
 * @param {string} site
 * @returns {Promise<(query: string) => Promise<Section[]>>}
 */
async function loadSearch(site) {
  /** @type {(reply: any) => void} */
  let onReply = () => {};

  class Worker {
    /** @param {string} code */
    constructor(code) {
      /** @type {(event: { data: unknown }) => void} */
      this.onMessage = () => {};
      const scope = createContext({
        console,
        addEventListener: (/** @type {string} */ _, /** @type {() => void} */ listener) => (this.onMessage = listener),
        postMessage: (/** @type {unknown} */ reply) => onReply(reply),
      });
      runInContext(`var self = globalThis; ${code}`, scope);
    }

    /** @param {unknown} data */
    postMessage(data) {
      this.onMessage({ data });
    }
  }

  // A blob's URL stands for its content here.
  const page = createContext({
    Worker,
    Blob: class {
      /** @param {string[]} parts */
      constructor(parts) {
        this.content = parts.join("");
      }
    },
    URL: { createObjectURL: (/** @type {{ content: string }} */ blob) => blob.content },
  });
  runInContext("var window = globalThis", page);
  for (const script of ["assets/search.js", "search/search_index.js"]) {
    runInContext(readFileSync(join(site, script), "utf8"), page);
  }

  const worker = new page.Worker();
  /** @type {(type: number, data: unknown) => Promise<any>} */
  const send = (type, data) =>
    new Promise((resolve) => {
      onReply = resolve;
      worker.postMessage({ type, data });
    });
  await send(SETUP, { ...page.__index, options: { suggest: false } });

  // A result has only an excerpt of its section.
  /** @type {Section[]} */
  const sections = page.__index.docs;
  return async (query) => {
    /** @type {Section[][]} */
    const pages = (await send(QUERY, query)).data.items;
    return pages.flatMap(([best]) => sections.find((section) => section.location === best.location) ?? []);
  };
}

/** @param {Section} section */
const plainText = (section) => section.text.replace(/<[^>]*>/g, "").replace(/\s+/g, " ");

const search = await loadSearch(process.argv[2]);
let answered = 0;
for (const [question, answer] of QUESTIONS) {
  const results = (await search(question)).slice(0, RESULTS_READ);
  if (results.some((section) => answer.test(plainText(section)))) {
    answered += 1;
  } else {
    const found = results.map((section) => section.location).join(", ");
    console.log(`not answered: "${question}" finds ${found || "nothing"}`);
  }
}
console.log(`the search answers ${answered} of ${QUESTIONS.length} questions in its first ${RESULTS_READ} results`);
if (answered < REQUIRED_ANSWERS) {
  console.error(`error: it must answer ${REQUIRED_ANSWERS}. Use the reader's words in headings, or adjust build.py.`);
  process.exitCode = 1;
}
