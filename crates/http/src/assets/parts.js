// What the views of jobs, apps, schedules, values and favours share: asking while visible, panels, tables and states.

import { isViewer } from './api.js';
import { $, h, render } from './dom.js';
import { duration } from './format.js';
import { cluster } from './model.js';
import { commandLine } from './shell.js';
import { addView, repeat } from './views.js';

/** @typedef {import('./views.js').Visit} Visit */
/** @typedef {Record<string, any>} Fields A message or an entry of one, as protocol.md describes it. */
/** @typedef {{ id: string, key: string, name: string, colour: string, native: boolean, takesActions: boolean }} Master */
/** @typedef {[title: string, cell: (row: Fields) => unknown, look?: string]} Column See `table.list` in views.css. */

const PAUSE_MS = 2000;
/** The words of docs/reference/glossary.md for the statuses on the wire. */
const STATES = new Map(Object.entries({
  QUEUED: 'waiting', DELAYED: 'waiting', RUNNING: 'running', OK: 'succeeded', NOK: 'failed', BURIED: 'failed', CANCELLED: 'cancelled',
}));

/**
 * Why a question has failed. Unlike an action, it cannot have changed anything.
 * @param {any} error
 */
export const sentence = error => (error.code === 'UNANSWERED' ? 'The server did not answer.' : error.message);

/**
 * Adds a view that shows what `load` returns, again and again while it is visible. If `load` fails, the last content
 * stays below the error. `load` may keep what it likes in `memory`, which lasts for one visit.
 * @param {string} name
 * @param {(visit: Visit, memory: Fields) => Promise<unknown>} load
 * @param {string} [within] The view whose tab it shares.
 */
export function addAskingView(name, load, within) {
  const place = $(`${within ?? name}-view`);
  const enter = (/** @type {Visit} */ visit) => {
    /** @type {Fields} */
    const memory = {};
    /** @type {unknown} */
    let content;
    // If only a filter has changed, the old content stays for the moment, and with it the focus.
    const showing = `${name}/${visit.subject}`;
    if (place?.dataset.showing !== showing) {
      render(place, h('p.empty', {}, 'Asking…'));
      scrollTo(0, 0);
    }
    place?.setAttribute('data-showing', showing);
    visit.signal.addEventListener('abort', () => setTimeout(() => place?.hidden && place.removeAttribute('data-showing')));
    repeat(visit, PAUSE_MS, async () => {
      const problem = await load(visit, memory).then(loaded => { content = loaded; }, sentence);
      if (visit.signal.aborted) return;
      render(place, problem && h('p.banner', { key: 'problem' }, prose(problem), content && ' (What you see may be out of date.)'), content);
    });
  };
  addView(name, { enter, within });
}

/** The masters that run this program, and so can be asked. */
function nativeMasters() {
  /** @type {Master[]} */
  const masters = cluster.masters;
  return masters.filter(master => master.native);
}

/**
 * Puts the same question to each of the masters. Returns their entries, each with its `master`, and a note for each
 * master that is left out.
 * @param {(master: Master) => Promise<Fields[]>} question
 * @param {Master[]} masters
 */
export async function gather(question, masters = nativeMasters()) {
  /** @type {Fields[]} */
  const entries = [];
  const notes = await Promise.all(masters.map(async master => {
    try {
      if (!master.takesActions && !isViewer(master)) throw new Error('the master is unreachable');
      entries.push(...(await question(master)).map(entry => ({ ...entry, master })));
      return undefined;
    } catch (error) {
      return h('p.error', { key: master.key }, `Without ${master.name}: ${sentence(error)}`);
    }
  }));
  return { entries, notes };
}

/**
 * @param {string} id
 * @param {unknown} title
 * @param {unknown} tools What stands beside the title.
 * @param {unknown[]} body
 */
export function panel(id, title, tools, ...body) {
  return h('section.panel', { id, key: id, 'aria-labelledby': `${id}-title` },
    h('div.heading', {}, h('h2', { id: `${id}-title` }, title), tools), ...body);
}

/**
 * A table, or nothing without rows. On a narrow screen each row becomes a few lines.
 * @param {Fields[]} rows
 * @param {(row: Fields) => string} keyOf
 * @param {Column[]} columns
 */
export function table(rows, keyOf, columns) {
  const head = columns.map(([title, , look]) =>
    h('th', { scope: 'col', class: look }, look === 'tools' ? h('span.unseen', {}, title) : title));
  const cells = (/** @type {Fields} */ row) => columns.map(([title, cell, look], index) =>
    h(index ? 'td' : 'th', { scope: !index && 'row', class: look, 'data-label': title }, h('div.cell', {}, cell(row))));
  return rows.length > 0 && h('table.list', {}, h('thead', {}, h('tr', {}, head)),
    h('tbody', {}, rows.map(row => h('tr', { key: keyOf(row), 'data-row': keyOf(row) }, cells(row)))));
}

/**
 * Names and values, without those that are not known.
 * @param {Record<string, unknown>} all
 */
export function facts(all) {
  const known = Object.entries(all).filter(([, value]) => value || value === 0);
  return h('dl.facts', {}, known.map(([name, value]) => h('div', { key: name }, h('dt', {}, name), h('dd', {}, value))));
}

/**
 * What an empty view says: how to get something into it.
 * @param {string} sentence
 * @param {string} verb The command, without `node`.
 * @param {string} rest Its arguments, quoted for a shell.
 */
export function hint(sentence, verb, rest) {
  return h('div.hint', {}, h('p', {}, sentence), h('code', {}, `${commandLine(verb)} ${rest}`));
}

/**
 * @param {string} label
 * @param {string} target What it acts on, for those who do not see the row.
 * @param {() => void} onclick
 */
export function button(label, target, onclick) {
  return h('button', { key: label, name: label, 'aria-label': `${label}: ${target}`, onclick }, label);
}

/**
 * @param {string} word
 * @param {string} [look] The state of a job whose colour it takes.
 */
export const state = (word, look = word) => h('span.state', { class: `is-${look}` }, word);
/** @param {string} status */
export const stateWord = status => STATES.get(status) ?? status;
/** @param {Master} master */
export const masterName = master => h('bdi.name', { class: master.colour }, master.name);
/** @param {number} [ms] */
export const span = ms => (ms === undefined ? '' : ms < 2000 ? `${ms}\u00a0ms` : duration(ms / 1000));
/** @param {number} [ms] */
export const ago = ms => (ms === undefined ? '' : `${duration(ms / 1000)}\u00a0ago`);

/**
 * A sentence of a node, with the names that it puts in backticks set as code.
 * @param {string} text
 */
export const prose = text => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h('code', {}, part) : part));

/** @param {number} [count] */
export function bytes(count) {
  if (count === undefined) return '';
  const power = Math.min(3, Math.floor(Math.log2(count || 1) / 10));
  return `${Number((count / 1024 ** power).toFixed(1))}\u00a0${['B', 'KiB', 'MiB', 'GiB'][power]}`;
}

/**
 * Text from a program or a user, in a box that the keyboard can scroll.
 * @param {string} label
 * @param {unknown} text
 */
export function printed(label, text) {
  return h('div.printed', { key: label, tabindex: 0, role: 'group', 'aria-label': label }, h('pre', {}, text));
}

/**
 * A title such as `Jobs / photos`, whose first part leads back.
 * @param {string} list
 * @param {string} subject
 */
export function trail(list, subject) {
  return [h('a.muted', { href: `#/${list.toLowerCase()}` }, list), h('span.muted', {}, ' / '), h('bdi', {}, subject)];
}
