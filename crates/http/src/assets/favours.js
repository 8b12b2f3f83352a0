// The account of favours: the slot time that each master has lent to and borrowed from the others.

import { $, h, render } from './dom.js';
import { number } from './format.js';
import { cluster } from './model.js';

/** As `node loans --totals` says it, but in whole seconds. */
function slotTime(seconds = 0) {
  const [size, unit] = [[3600, 'h'], [60, 'min']].find(([size]) => seconds >= 2 * size) ?? [1, 's'];
  return `${number(Math.floor(seconds / size))}\u00a0${unit}`;
}

export function drawFavours() {
  const masters = cluster.masters.filter(master => master.favours);
  $('favours').hidden = !masters.length;
  render($('accounts'), masters.map(account));
}

function account(master) {
  const exchanged = ([, { lent = 0, borrowed = 0 }]) => lent + borrowed;
  const partners = Object.entries(master.favours).sort((a, b) => exchanged(b) - exchanged(a));
  const line = ([key, { name = key, lent, borrowed }]) => h('li', { key },
    h('bdi', {}, cluster.nodes.get(key)?.name ?? name), `: lent ${slotTime(lent)}, borrowed ${slotTime(borrowed)}`);
  return h('div', { key: master.key, 'data-account': master.name },
    h('h3.name', { class: master.colour }, master.name),
    h('ul', {}, partners.map(line)));
}
