// Batches and queues of all masters: the panels that list them, and the view of one batch.

import { changeBatch, setQueue } from './actions.js';
import { ask, list } from './api.js';
import { h } from './dom.js';
import { count, duration, number } from './format.js';
import { sum } from './model.js';
import { addAskingView, ago, button, facts, gather, hint, masterName, panel, prose, span, state, table, trail } from './parts.js';
import { STATUSES, isOriginal, jobsPanel, ownerLink, traffic } from './records.js';
import { resultsPanel } from './results.js';
import { addressOf } from './views.js';

/** @typedef {import('./parts.js').Fields} Fields */

/** Batches or queues that each master is asked for. */
const MOST = 500;
const FIRST_ROWS = 6;
/** The parts of a bar, from left to right. */
const ORDER = ['succeeded', 'failed', 'cancelled', 'running', 'waiting'];

/**
 * Joins the entries that have the same name at several masters. The result has the number of jobs in each state.
 * @param {Fields[]} entries
 * @returns {Fields[]}
 */
function joined(entries) {
  /** @type {Map<string, Fields[]>} */
  const byName = new Map();
  for (const entry of entries) byName.set(entry.NAME, [...byName.get(entry.NAME) ?? [], entry]);
  return [...byName.values()].map(parts => {
    const counts = [...STATUSES].map(([word, statuses]) => [word, statuses.reduce((all, status) => all + sum(parts, status), 0)]);
    const most = (/** @type {string} */ field) => Math.max(...parts.map(part => part[field] ?? 0));
    return {
      ...parts[0], ...Object.fromEntries(counts), AGE_MS: most('AGE_MS'), REMAINING_MS: most('REMAINING_MS'), WORK_MS: sum(parts, 'WORK_MS'),
      total: counts.reduce((all, [, jobs]) => all + Number(jobs), 0),
      parts,
      owners: [...new Set(parts.flatMap(part => part.OWNERS ?? []))],
      masters: parts.map(part => part.master).sort((a, b) => a.name.localeCompare(b.name)),
    };
  });
}

/**
 * All batches, or the one with this name.
 * @param {string} [NAME]
 */
async function findBatches(NAME) {
  const { entries, notes } = await gather(master => list({ TASK: 'BATCHES', NAME }, 'BATCHES', 'NAME', MOST, master));
  // A master that keeps the second copies of a batch lists it too, and its jobs must not count twice.
  const isCopy = await Promise.all(entries.map(async part => {
    const others = entries.filter(other => other !== part && other.NAME === part.NAME);
    if (!others.length) return false;
    const { JOBS: [job] } = await ask({ TASK: 'RECORDS', BATCH: part.NAME, NEWEST: 1 }, part.master);
    return job && others.some(({ master }) => isOriginal({ ...job, master }));
  }));
  return { batches: joined(entries.filter((_, index) => !isCopy[index])), notes, isCut: entries.length >= MOST };
}

/** @param {Fields} batch */
const ownerLinks = batch => batch.owners.length > 0 && batch.owners.flatMap((/** @type {string} */ owner) => [ownerLink(owner), ' ']);
/** @param {Fields} batch */
const isActive = batch => batch.waiting + batch.running > 0;
/** @param {Fields} batch */
const remaining = batch => batch.REMAINING_MS > 0 && `about ${duration(batch.REMAINING_MS / 1000)}`;

/**
 * A mark for a batch that needs an update, although its jobs may all be done.
 * @param {Fields} batch
 */
function flaw(batch) {
  const has = (/** @type {string} */ field) => batch.parts.some((/** @type {Fields} */ part) => part[field]);
  const word = ['MIXED', 'LOST', 'EXPIRED'].some(has) ? 'incomplete' : has('OUTDATED') && 'outdated';
  return word && !has('OPEN') && h('p', {}, state(word, 'warning'), ' run its command with --update');
}

/** @param {Fields} batch */
function progress(batch) {
  const states = ORDER.filter(word => batch[word] > 0);
  let left = 0;
  const piece = (/** @type {string} */ word) => {
    // One failure among thousands of jobs must still be seen.
    const width = Math.max(batch[word], batch.total / 100);
    left += width;
    return h('rect', { key: word, class: `is-${word}`, x: left - width, width, height: 1 });
  };
  const pieces = states.map(piece);
  const link = (/** @type {string} */ word) =>
    h('a', { key: word, class: `is-${word}`, href: addressOf('batches', batch.NAME, { state: word }) }, `${number(batch[word])} ${word}`);
  return h('div.progress', {},
    h('svg', { viewBox: `0 0 ${left} 1`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, pieces),
    h('p', {}, states.map(link), remaining(batch) && h('span.muted.end', {}, `${remaining(batch)} left`)),
    ...traffic(batch.parts),
    flaw(batch));
}

/** @param {Fields} batch */
function batchButtons(batch) {
  return [batch.failed > 0 && button('Retry all', batch.NAME, () => changeBatch('Retry', batch)),
    isActive(batch) && button('Cancel', batch.NAME, () => changeBatch('Cancel', batch))];
}

/** @param {import('./parts.js').Visit} visit */
export async function batchesPanel({ query }) {
  const { batches: found, isCut } = await findBatches();
  const owner = query.get('owner');
  const batches = found.filter(batch => !owner || batch.owners.includes(owner));
  /** @type {import('./parts.js').Column[]} */
  const ownerColumn = batches.some(ownerLinks) ? [['owner', ownerLinks, 'short']] : [];
  batches.sort((a, b) => Number(isActive(b)) - Number(isActive(a)) || Math.trunc((a.AGE_MS - b.AGE_MS) / 1000) || a.NAME.localeCompare(b.NAME));
  const shown = query.has('batches') ? batches : batches.slice(0, FIRST_ROWS);
  const all = addressOf('jobs', '', { ...Object.fromEntries(query), batches: 'all' });
  return panel('batches', owner ? `Batches of ${owner}` : 'Batches', shown.length < batches.length && h('a', { href: all }, `Show all ${number(batches.length)}`),
    table(shown, batch => batch.NAME, [
      ['batch', batch => [h('a', { href: addressOf('batches', batch.NAME) }, batch.NAME), h('p.muted', {}, ago(batch.AGE_MS))], 'short'],
      ...ownerColumn,
      ['progress', progress, 'wide'],
      ['actions', batchButtons, 'tools'],
    ]) || hint('A batch is a set of jobs with a name. To start one:', 'each', "--batch demo 'echo {}' ::: 1 2 3"),
    isCut && h('p.muted', {}, `Each master shows its first ${MOST} by name. `, h('code', {}, 'mutirao batch ls'), ' lists all.'));
}

export async function queuesPanel() {
  const { entries } = await gather(master => list({ TASK: 'QUEUES' }, 'QUEUES', 'NAME', MOST, master));
  const inUse = (/** @type {Fields} */ queue) => isActive(queue) || queue.LIMIT !== undefined || queue.WEIGHT > 1;
  const queues = joined(entries).filter(inUse);
  queues.sort((a, b) => Number(b.LIMIT === 0) - Number(a.LIMIT === 0) || a.NAME.localeCompare(b.NAME));
  const share = (/** @type {Fields} */ { WEIGHT, LIMIT }) => (LIMIT === 0
    ? state('paused', 'warning')
    : h('p.muted', {}, `weight ${WEIGHT}`, LIMIT && `, limit ${number(LIMIT)}`));
  return panel('queues', 'Queues', '',
    h('div.scrolls', {}, table(queues, queue => queue.NAME, [
      ['queue', queue => [h('p', {}, h('a', { href: addressOf('jobs', '', { queue: queue.NAME }) }, queue.NAME)), share(queue)], 'grows'],
      ['waiting', queue => number(queue.waiting), 'figure'],
      ['running', queue => number(queue.running), 'figure'],
      ['action', queue => button(queue.LIMIT === 0 ? 'Resume' : 'Set', queue.NAME, () => setQueue(queue)), 'tools'],
    ]) || h('p.empty', {}, 'No jobs are waiting or running, and no queue has a weight or a limit.')));
}

addAskingView('batches', async visit => {
  const { batches, notes } = await findBatches(visit.subject || undefined);
  // The answer to a full name may have the short one.
  const batch = batches.find(({ OWN }) => OWN) ?? batches[0];
  const title = trail('Jobs', visit.subject);
  if (!visit.subject) return [...notes, await batchesPanel(visit)];
  if (!batch) return panel('batch', title, '', notes, h('p.empty', {}, 'This batch was not found. A batch exists as long as one of its jobs is kept.'));
  return [
    panel('batch', title, [visit.query.has('state') && h('a', { href: addressOf('batches', batch.NAME) }, 'Results'),
      h('a', { href: addressOf('timeline', batch.NAME) }, 'Timeline'), batchButtons(batch)], notes, progress(batch),
      batch.HELD && h('p', {}, prose(batch.HELD)),
      facts({
        owner: ownerLinks(batch),
        'same name': batch.NAMESAKES?.flatMap((/** @type {string} */ name) => [h('a', { key: name, href: addressOf('batches', name) }, name), ' ']),
        size: count(batch.total, 'job'),
        submitted: ago(batch.AGE_MS),
        'time of finished jobs': span(batch.WORK_MS),
        master: batch.masters.flatMap((/** @type {import('./parts.js').Master} */ master) => [masterName(master), ' ']),
      })),
    // Somebody who has chosen a state is looking for those jobs.
    !visit.query.has('state') && await resultsPanel(visit, batch, notes.some(Boolean)),
    await jobsPanel(visit, '', batch.masters),
  ];
}, 'jobs');
