// The account of favours: the slot time that each master has lent to and borrowed from the others.

import { $, h, render } from './dom.js';
import { number } from './format.js';
import { cluster } from './model.js';

/** @typedef {{ name?: string, lent?: number, borrowed?: number }} Favours Seconds exchanged with one partner. */
/** @typedef {{ key: string, name: string, colour: string, favours?: Record<string, Favours> }} Master */

/** @type {[seconds: number, name: string][]} */
const UNITS = [[3600, 'h'], [60, 'min']];

/** As `node loans --totals` says it, but in whole seconds. */
function slotTime(seconds = 0) {
  const [size, unit] = UNITS.find(([size]) => seconds >= 2 * size) ?? [1, 's'];
  return `${number(Math.floor(seconds / size))}\u00a0${unit}`;
}

export function drawFavours() {
  /** @type {Master[]} */
  const masters = cluster.masters;
  const accounts = masters.filter(master => master.favours).map(account);
  $('favours')?.toggleAttribute('hidden', !accounts.length);
  render($('accounts'), accounts);
}

/** @param {Favours} favours */
function exchanged({ lent = 0, borrowed = 0 }) {
  return lent + borrowed;
}

/** @param {[key: string, favours: Favours]} partner */
function line([key, { name = key, lent, borrowed }]) {
  return h('li', { key },
    h('bdi', {}, cluster.nodes.get(key)?.name ?? name), `: lent ${slotTime(lent)}, borrowed ${slotTime(borrowed)}`);
}

/** @param {Master} master */
function account(master) {
  const partners = Object.entries(master.favours ?? {}).sort(([, a], [, b]) => exchanged(b) - exchanged(a));
  return h('div', { key: master.key, 'data-account': master.name },
    h('h3.name', { class: master.colour }, master.name),
    h('ul', {}, partners.map(line)));
}
