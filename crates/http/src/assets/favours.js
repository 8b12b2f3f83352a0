// The view of the account of favours: the slot time that each master has lent to and borrowed from the others.

import { list } from './api.js';
import { h } from './dom.js';
import { count, number } from './format.js';
import { cluster } from './model.js';
import { addAskingView, gather, masterName, panel, table } from './parts.js';

/** @typedef {import('./parts.js').Fields} Fields */
/** @typedef {import('./parts.js').Master} Master */

/** Partners that each master is asked for. */
const MOST = 512;
/** @type {[ms: number, name: string][]} */
const UNITS = [[3600000, 'h'], [60000, 'min']];

/**
 * Slot time is never given in days, because it is no time on the calendar.
 * @param {number} ms
 */
export function slotTime(ms) {
  const [size, unit] = UNITS.find(([size]) => ms >= 2 * size) ?? [1000, 's'];
  return `${number(Math.floor(ms / size))}\u00a0${unit}`;
}

/** @param {Fields} entry */
function partner({ PEER, NAME }) {
  /** @type {Master[]} */
  const masters = cluster.masters;
  const known = masters.find(master => master.id === PEER);
  return known ? masterName(known) : h('bdi', {}, NAME || PEER);
}

/**
 * @param {Master} master
 * @param {Fields[]} entries
 * @param {number} longest The slot time that fills a bar, the same for all masters.
 */
function account(master, entries, longest) {
  const bar = (/** @type {number} */ ms, /** @type {number} */ slots) => [slotTime(ms),
    h('svg.share', { class: master.colour, viewBox: '0 0 1 1', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
      h('rect', { width: ms / longest, height: 1 })),
    slots > 0 && h('p.muted', {}, `${count(slots, 'slot')} now`)];
  const balance = entries.reduce((all, entry) => all + entry.LENT_MS - entry.BORROWED_MS, 0);
  const verdict = Math.abs(balance) < 1000 ? 'is even' : `has ${balance > 0 ? 'lent' : 'borrowed'} ${slotTime(Math.abs(balance))} on balance`;
  entries.sort((a, b) => b.LENT_MS + b.BORROWED_MS - a.LENT_MS - a.BORROWED_MS);
  return h('div', { key: master.key, 'data-account': master.name },
    h('div.heading', {}, h('h3', {}, masterName(master)), h('p.muted', {}, verdict)),
    table(entries, entry => entry.PEER, [
      ['partner', partner],
      ['lent', entry => bar(entry.LENT_MS, entry.LENT_SLOTS)],
      ['borrowed', entry => bar(entry.BORROWED_MS, entry.BORROWED_SLOTS)],
    ]));
}

/** The accounts of all masters. */
export const askForFavours = () => gather(master => list({ TASK: 'LOANS', TOTALS: true }, 'TOTALS', 'PEER', MOST, master));

addAskingView('favours', async () => {
  const { entries, notes } = await askForFavours();
  const longest = entries.reduce((most, entry) => Math.max(most, entry.LENT_MS, entry.BORROWED_MS), 1);
  /** @type {Master[]} */
  const masters = cluster.masters;
  const accounts = masters.flatMap(master => {
    const own = entries.filter(entry => entry.master.id === master.id);
    return own.length ? [account(master, own, longest)] : [];
  });
  return panel('favours', 'Lending credit', h('p.muted', {}, 'Slot time lent and borrowed, as recorded by each master. Two slots for an hour are two hours.'), notes,
    accounts.length ? h('div', { id: 'accounts' }, accounts)
      : h('p.empty', {}, 'Nothing has been lent yet. A master borrows slots when its jobs wait while another master has free ones.'));
});
