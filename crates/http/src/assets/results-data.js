// The results of a batch as rows and columns of text, by the rules of `mutirao batch results --table`.

import { isOpen, work } from './records.js';

/** @typedef {import('./parts.js').Fields} Fields */
/** @typedef {{ job: Fields, input: Map<string, string>, fact: Map<string, string>, output: Map<string, string> }} Row */
/** @typedef {{ title: string, kind: 'input' | 'fact' | 'output', name: string, isNumeric: boolean }} Column */

const FACTS = ['status', 'exit', 'duration', 'worker'];
const MOST_FIELDS = 1000;
const NUMBER = /^\s*[-+]?(\d+(\.\d*)?|\.\d+)(e[-+]?\d+)?$/i;
const NOT_FINITE = /^-?(NaN|Inf(inity)?)$/i;
const TOKEN = /"(?:[^"\\]|\\.)*"|[{}[\]:,]|[^\s"{}[\]:,]+|"/g;
const COLLATOR = new Intl.Collator('en', { numeric: true });

/**
 * @param {Row} row
 * @param {Column} column
 */
export const cell = (row, { kind, name }) => row[kind].get(name) ?? '';
/** @param {string} text */
export const numberIn = text => (NUMBER.test(text) ? Number(text) : NaN);

/**
 * The members of a JSON object. Other values than strings stay as they were printed, so that numbers keep all digits.
 * @param {string} text
 * @returns {Map<string, string> | undefined}
 */
function members(text) {
  if (!text.trimStart().startsWith('{')) return undefined;
  const tokens = (text.match(TOKEN) ?? []).map(token => (/^(NaN|-?Infinity)$/.test(token) ? `"${token}"` : token));
  try {
    JSON.parse(tokens.join(' '));
  } catch {
    return undefined;
  }
  const found = new Map();
  let depth = 0;
  let start = 1;
  for (const [at, token] of tokens.entries()) {
    if (depth === 1 && at > start && (token === ',' || token === '}')) {
      const value = tokens.slice(start + 2, at).join('');
      found.set(JSON.parse(tokens[start]), /^("|null)/.test(value) ? JSON.parse(value) ?? '' : value);
      start = at + 1;
    }
    depth += Number(token === '{' || token === '[') - Number(token === '}' || token === ']');
  }
  return found.size <= MOST_FIELDS ? found : undefined;
}

/**
 * The fields of the last object that a job has printed, and the log around it. See printed.rs.
 * @param {string} text
 * @returns {[Map<string, string>, string]}
 */
function split(text) {
  const whole = members(text);
  if (whole) return [whole, ''];
  const start = Math.max(text.lastIndexOf('\n{'), text.lastIndexOf('\r{')) + 1;
  const last = /^([{}].*)?\}[ \t\r]*$\n?/m.exec(text.slice(start));
  const end = last ? start + last.index + last[0].length : text.length;
  const fields = members(text.slice(start, end));
  return fields ? [fields, text.slice(0, start) + text.slice(end)] : [new Map(), text];
}

/**
 * Whether the page has only a part of what a job has printed.
 * @param {Fields} job
 */
export const isCut = job => Boolean(job.RESULT_OMITTED || job.RESULT?.STDOUT_LEFT_OUT || job.RESULT?.RESULT_FILE);

/**
 * @param {Fields} job
 * @returns {Row}
 */
export function rowOf(job) {
  const isCommand = job.SERVICE === 'shell';
  const result = (isCommand ? job.RESULT?.STDOUT : job.RESULT) ?? '';
  const [output, log] = split((isCut(job) ? '[cut] ' : '') + (typeof result === 'string' ? result : JSON.stringify(result)));
  const exit = isCommand ? job.EXIT ?? (job.RESULT?.SIGNAL && 128 + job.RESULT.SIGNAL) : Number(job.STATUS !== 'OK');
  const fact = new Map(Object.entries({
    status: job.STATUS,
    exit: isOpen(job) ? '' : String(exit ?? ''),
    duration: isOpen(job) || job.DURATION_MS === undefined ? '' : (job.DURATION_MS / 1000).toFixed(3),
    worker: job.WORKER_NAME ?? '',
    output: log.trimEnd(),
  }));
  return { job, input: members(JSON.stringify(job.ROW?.INPUTS ?? null)) ?? new Map([['command', work(job)]]), fact, output };
}

/**
 * @param {Row[]} rows
 * @returns {Column[]}
 */
export function columnsOf(rows) {
  const log = rows.some(row => row.fact.get('output')) ? ['output'] : [];
  const taken = new Set([...FACTS, ...log]);
  const namesIn = (/** @type {Column['kind']} */ kind) => [...new Set(rows.flatMap(row => [...row[kind].keys()]))];
  const columns = (/** @type {Column['kind']} */ kind, names = namesIn(kind)) => names.map(name => {
    let title = name;
    while (kind !== 'fact' && taken.has(title)) title = `${kind}.${title}`;
    taken.add(title);
    const texts = rows.map(row => row[kind].get(name) ?? '').filter(text => text && !NOT_FINITE.test(text));
    return { title, kind, name, isNumeric: texts.length > 0 && texts.every(text => NUMBER.test(text)) };
  });
  const fields = namesIn('output');
  if (fields.length > MOST_FIELDS) throw new Error(`The outputs have more than ${MOST_FIELDS} different fields.`);
  return [...columns('input'), ...columns('fact', FACTS), ...columns('output', fields), ...columns('fact', log)];
}

/**
 * Numbers come first in either direction, then other texts, and then empty cells.
 * @param {Row[]} rows
 * @param {Column} column
 * @param {number} direction 1 or -1.
 */
export function sorted(rows, column, direction) {
  const keyed = rows.map(row => {
    const text = cell(row, column);
    const value = numberIn(text);
    return { row, text, value, rank: Number(Number.isNaN(value)) + Number(!text) };
  });
  keyed.sort((a, b) => a.rank - b.rank || direction * (a.rank ? COLLATOR.compare(a.text, b.text) : a.value - b.value));
  return keyed.map(({ row }) => row);
}

/**
 * CSV with a byte order mark. No cell is a formula for a spreadsheet.
 * @param {Row[]} rows
 * @param {Column[]} columns
 */
export function csv(rows, columns) {
  const format = (/** @type {string[]} */ cells) => {
    // Some spreadsheets also split at semicolons and tabs.
    const quotesAll = cells.some(text => /[;\t]/.test(text));
    const fields = cells.map(text => {
      const safe = /^\s*[-=+@]/.test(text) && !NUMBER.test(text) ? `'${text}` : text;
      return quotesAll || /[,"\n\r]/.test(safe) ? `"${safe.replaceAll('"', '""')}"` : safe;
    });
    return `${fields.join(',')}\n`;
  };
  const lines = [columns.map(column => column.title), ...rows.map(row => columns.map(column => cell(row, column)))];
  return `\ufeff${lines.map(format).join('')}`;
}
