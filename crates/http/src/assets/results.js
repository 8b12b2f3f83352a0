// The panel with the results of a batch: a plot, and a table that can be sorted and downloaded.
// The address chooses the columns `x`, `y`, `colour` and `sort`, the direction `down`, and the number of rows `shown`.

import { ask } from './api.js';
import { h } from './dom.js';
import { mayHaveFiles } from './files.js';
import { count, number } from './format.js';
import { sum } from './model.js';
import { gather, panel, state, stateWord } from './parts.js';
import { isOpen, withoutCopies } from './records.js';
import { cell, columnsOf, csv, isCut, numberIn, rowOf, sorted } from './results-data.js';
import { COLOURS, label, plot } from './results-plot.js';
import { commandLine, quote } from './shell.js';
import { addressOf } from './views.js';

/** @typedef {import('./parts.js').Fields} Fields */
/** @typedef {import('./parts.js').Visit} Visit */
/** @typedef {import('./results-data.js').Row} Row */
/** @typedef {import('./results-data.js').Column} Column */
/** @typedef {{ rows: Row[], columns: Column[], problem?: string }} Results */

/** Of each master. */
const MOST_JOBS = 10000;
const MOST_PAGES = 1000;
const FIRST_ROWS = 100;
/** Loading takes at most one part in so many of the time. */
const REST = 10;

/**
 * The last results. They outlast a visit, because each change of the order begins another.
 * @type {{ name: string, version?: string, restUntil: number, results?: Results, loading?: Promise<void> }}
 */
let kept = { name: '', restUntil: 0 };

/**
 * These stand last, so that a narrow screen shows the results.
 * @param {Column} column
 */
const isDetail = ({ kind, name }) => kind === 'fact' && name !== 'status';

/** @param {Fields} batch */
const versionOf = batch => [batch.total, batch.succeeded, batch.failed, batch.running, batch.cancelled, batch.WORK_MS].join();

/**
 * @param {Fields} batch
 * @param {typeof kept} into
 */
async function load(batch, into) {
  const begun = performance.now();
  const { entries, notes } = await gather(async master => {
    /** @type {Fields[]} */
    const jobs = [];
    for (let pages = 0; pages < MOST_PAGES && jobs.length < MOST_JOBS && into === kept; pages += 1) {
      const page = await ask({ TASK: 'RECORDS', BATCH: batch.NAME, AFTER: jobs.at(-1)?.JOB_ID }, master);
      jobs.push(...page.JOBS);
      if (!page.MORE || !page.JOBS.length) break;
    }
    return jobs;
  }, batch.masters);
  const listed = new Set(withoutCopies(entries));
  const rows = entries.filter(job => listed.has(job)).sort((a, b) => (a.ROW?.N ?? 0) - (b.ROW?.N ?? 0)).map(rowOf);
  try {
    into.results = { rows, columns: columnsOf(rows) };
  } catch (error) {
    into.results = { rows, columns: [], problem: /** @type {Error} */ (error).message };
  }
  into.version = notes.some(Boolean) ? undefined : versionOf(batch);
  into.restUntil = begun + REST * (performance.now() - begun);
}

/**
 * The newest results that are at hand. A large batch does not hold up the rest of the view.
 * @param {Fields} batch
 */
async function resultsOf(batch) {
  if (kept.name !== batch.NAME) kept = { name: batch.NAME, restUntil: 0 };
  const own = kept;
  if (!own.loading && own.version !== versionOf(batch) && own.restUntil <= performance.now()) {
    own.loading = load(batch, own).finally(() => { own.loading = undefined; });
    await Promise.race([own.loading, new Promise(resolve => setTimeout(resolve, 500))]);
  }
  return own.results;
}

/**
 * Why these rows are not all that the batch will give.
 * @param {Fields} batch
 * @param {Row[]} rows
 * @param {boolean} isMasterAway
 */
function gapsOf(batch, rows, isMasterAway) {
  const some = (/** @type {(job: Fields) => boolean} */ test, /** @type {string} */ words) => {
    const jobs = rows.filter(row => test(row.job)).length;
    return jobs > 0 && `${words} ${count(jobs, 'job')}`;
  };
  /** @type {Fields[]} */
  const parts = batch.parts;
  const submitters = parts.flatMap(part => part.OPEN ?? []);
  const salvaged = parts.filter(part => part.SALVAGED).length;
  const expired = sum(parts, 'EXPIRED') - salvaged;
  const isListed = (/** @type {Fields} */ { MASTER }) => parts.some(part => part.master.id.startsWith(MASTER));
  return [
    submitters.some(mark => !mark.STOPPED) && 'jobs are still being submitted',
    submitters.some(mark => mark.STOPPED) && 'not all jobs were submitted',
    salvaged > 0 && 'jobs may have been lost in a damaged job log',
    expired > 0 && `the results of ${count(expired, 'job')} have expired`,
    sum(parts, 'LOST') > 0 && `the outputs of ${count(sum(parts, 'LOST'), 'job')} are lost`,
    parts.some(part => part.MIXED) && 'it mixes results from two versions of its dependencies',
    sum(parts, 'CUT') > 0 && `outputs of ${count(sum(parts, 'CUT'), 'job')} were truncated or left on a worker`,
    (isMasterAway || !parts.flatMap(part => part.ELSEWHERE ?? []).every(isListed)) && 'a master that does not answer may have more jobs',
    rows.length < batch.total && `the page has loaded only ${number(rows.length)} of ${count(batch.total, 'job')}`,
    some(isOpen, 'it still waits for') || (kept.version !== versionOf(batch) && 'the latest changes are not loaded yet'),
    some(isCut, 'the page has only the end of the output of'),
    some(job => job.STATUS === 'OK' && job.RESULT === undefined && job.PARAMS === undefined, 'you may not read the output of'),
  ].filter(Boolean);
}

/**
 * @param {string} name
 * @param {string} text
 */
function download(name, text) {
  const href = URL.createObjectURL(new Blob([text], { type: 'text/csv' }));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

/**
 * @param {Visit} visit
 * @param {Record<string, string>} change
 */
const changed = ({ name, subject, query }, change) => addressOf(name, subject, { ...Object.fromEntries(query), ...change });

/**
 * The plot with its controls, or nothing while there are no numbers.
 * @param {Visit} visit
 * @param {Results} results
 */
function chart(visit, { rows, columns }) {
  const variety = (/** @type {Column} */ column) => new Set(rows.map(row => cell(row, column))).size;
  const inputs = columns.filter(column => column.kind === 'input').sort((a, b) => variety(b) - variety(a));
  const measures = [...columns.filter(column => column.kind === 'output'),
    ...['output', 'duration'].flatMap(title => columns.filter(column => column.kind === 'fact' && column.title === title))];
  const fields = measures.filter(column => rows.some(row => Number.isFinite(numberIn(cell(row, column)))));
  if (!fields.length || !inputs.length || rows.length < 2) return false;
  const chosen = (/** @type {string} */ name, /** @type {Column[]} */ all) => all.find(column => column.title === visit.query.get(name)) ?? all[0];
  const select = (/** @type {string} */ words, /** @type {string} */ name, /** @type {Column[]} */ all) => {
    const onchange = (/** @type {{ target: HTMLSelectElement }} */ { target }) => location.replace(changed(visit, { [name]: target.value }));
    const option = (/** @type {Column} */ column) => {
      // An option that was once chosen by hand ignores its attribute, so it is made anew.
      const selected = column === chosen(name, all);
      return h('option', { key: `${selected} ${column.title}`, value: column.title, selected }, label(column));
    };
    return all.length > 0 && h('label', {}, words, h('select', { name, onchange }, all.map(option)));
  };
  const x = chosen('x', inputs);
  const groupings = inputs.filter(column => column !== x && variety(column) > 1 && variety(column) <= COLOURS.length);
  return h('div', { key: 'chart' },
    h('div.fields', {}, select('Plot', 'y', fields), select('against', 'x', inputs), select('coloured by', 'colour', groupings)),
    plot(rows, x, chosen('y', fields), chosen('colour', groupings)));
}

/**
 * @param {Visit} visit
 * @param {Row[]} rows
 * @param {Column[]} columns
 */
function sheet(visit, rows, columns) {
  const shown = Math.max(FIRST_ROWS, Math.trunc(Number(visit.query.get('shown'))) || 0);
  const head = (/** @type {Column} */ column) => {
    const order = visit.query.get('sort') === column.title && (visit.query.has('down') ? 'descending' : 'ascending');
    const href = changed(visit, { sort: column.title, down: order === 'ascending' ? '1' : '' });
    return h('th', { scope: 'col', class: column.isNumeric && 'figure', 'aria-sort': order }, h('a', { href }, label(column)));
  };
  const content = (/** @type {Row} */ row, /** @type {Column} */ column) => {
    const text = cell(row, column).slice(0, 500);
    return column.title === 'status' ? state(stateWord(text)) : h('bdi', { title: text.length > 24 && text }, text);
  };
  const line = (/** @type {Row} */ row) => h('tr', { key: row.job.JOB_ID },
    columns.map(column => h('td', { class: [column.kind, column.isNumeric && 'figure'] }, content(row, column))),
    h('td', {}, h('a', { href: addressOf('jobs', row.job.JOB_ID) }, mayHaveFiles(row.job) ? 'files' : 'details')));
  return h('div.sheet', { key: 'sheet' },
    h('table', {}, h('thead', {}, h('tr', {}, columns.map(head), h('th', { scope: 'col' }, 'job'))), h('tbody', {}, rows.slice(0, shown).map(line))),
    rows.length > shown && h('p.muted', {}, `These are ${number(shown)} of ${number(rows.length)} rows. `,
      h('a', { href: changed(visit, { shown: String(4 * shown) }) }, 'Show more')));
}

/**
 * @param {Visit} visit
 * @param {Fields} batch
 * @param {boolean} isMasterAway
 */
export async function resultsPanel(visit, batch, isMasterAway) {
  const results = await resultsOf(batch);
  const command = h('p.muted', {}, 'In a terminal: ', h('code', {}, `${commandLine('batch results')} ${quote(batch.NAME)} --table`));
  if (!results || results.problem) return panel('results', 'Results', '', h('p.empty', {}, results?.problem ?? 'Loading…'), command);
  const { columns } = results;
  const key = columns.find(column => column.title === visit.query.get('sort'));
  const rows = key ? sorted(results.rows, key, visit.query.has('down') ? -1 : 1) : results.rows;
  const gaps = gapsOf(batch, rows, isMasterAway);
  const onclick = () => download(`${batch.NAME}${gaps.length ? '-incomplete' : ''}.csv`, csv(rows, columns));
  return panel('results', 'Results', h('button', { name: 'Download', onclick }, 'Download CSV'),
    gaps.length > 0 && h('p', { id: 'gaps' }, state('incomplete', 'warning'), ` ${gaps.join('; ')}`),
    // Within a form, the focus stays where it is when the address changes.
    h('form', { key: 'form' }, chart(visit, results), sheet(visit, rows, [...columns].sort((a, b) => Number(isDetail(a)) - Number(isDetail(b))))),
    command);
}
