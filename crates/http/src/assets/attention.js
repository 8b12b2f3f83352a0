// What needs attention, above every view. The node works it out; this only shows it.

import { $, h, render } from './dom.js';
import { cluster } from './model.js';
import { credentials, quote } from './shell.js';

/**
 * @typedef {object} Concern As in board/state.rs.
 * @property {string} key
 * @property {boolean} urgent
 * @property {string} text
 * @property {string} remedy
 * @property {string} command
 * @property {string} [to]
 * @property {string} [link]
 * @property {string} [occasion]
 */

/**
 * @typedef {object} Master
 * @property {string} name
 * @property {string} [address]
 * @property {boolean} native
 * @property {boolean} wasAlive
 */

const MAX_OFFERED = 3;
const LOOPBACK = /^(127\.[\d.]+|localhost|\[::1\])(?=:)/;
const narrow = matchMedia('(max-width: 40em)');
let showsAll = false;
const MAX_DISMISSED = 200;
/** @type {string[]} */
let dismissed = [];
try {
  dismissed = localStorage.getItem('dismissed')?.split('\n') ?? [];
} catch {
  // The browser allows no storage.
}

/** @param {Concern} concern */
const markOf = ({ key, occasion }) => `${key} ${occasion}`;

/**
 * Hides a failure in this browser, until there is another one.
 * @param {Concern} concern
 */
function dismiss(concern) {
  dismissed = [...dismissed, markOf(concern)].slice(-MAX_DISMISSED);
  drawAttention();
  try {
    localStorage.setItem('dismissed', dismissed.join('\n'));
  } catch {
    // It then stays hidden only until the page is loaded again.
  }
}

/**
 * The address of the present view at another master.
 * @param {{ address?: string }} master
 */
export function viewAt({ address = '' }) {
  // The node's own machine is not the browser's.
  return `${location.protocol}//${address.replace(LOOPBACK, location.hostname)}/${location.hash}`;
}

export function drawAttention() {
  // Without contact, the banner about that is the only concern that is certain.
  /** @type {Concern[]} */
  const concerns = 'lost' in cluster && cluster.lost ? [] : cluster.attention.filter(concern => !dismissed.includes(markOf(concern)));
  const roomInOverview = narrow.matches ? 2 : 5;
  const room = $('overview-view')?.hidden ? 1 : roomInOverview;
  const toggle = () => {
    showsAll = !showsAll;
    drawAttention();
  };
  const more = concerns.length - room;
  const label = showsAll ? 'Show fewer' : `${more} more need${more === 1 ? 's' : ''} attention`;
  render($('attention'),
    concerns.length > 0 && h('ul', {}, (showsAll ? concerns : concerns.slice(0, room)).map(row)),
    more > 0 && h('button.toggle', { 'aria-expanded': String(showsAll), onclick: toggle }, label));
}

/** @param {Concern} concern */
function row(concern) {
  const { key, urgent, text, remedy, command, to, link, occasion } = concern;
  const target = `--to ${quote(to ?? location.host)}${credentials('protected' in cluster && cluster.protected)}`;
  return h('li', { key, class: urgent && 'urgent' },
    h('span.sign', { role: 'img', 'aria-label': urgent ? 'Urgent' : 'Warning' }, '!'),
    h('p.what', {}, link?.startsWith('#/') ? h('a', { href: link }, text) : text),
    h('p.remedy', {}, `${remedy}: `,
      h('code', {}, `mutirao ${command}`, !command.endsWith('--help') && [' ', h('span.muted', {}, target)])),
    occasion && h('button.link', { name: 'Dismiss', 'aria-label': `Dismiss: ${text}`, onclick: () => dismiss(concern) }, 'Dismiss'));
}

/** Links to the same view at the masters that were alive when contact was lost. */
export function otherMasters() {
  const viewer = 'viewer' in cluster && cluster.viewer;
  /** @type {Master[]} */
  const masters = cluster.masters;
  const others = masters.filter(master => viewer && master !== viewer && master.native);
  const alive = others.filter(master => master.wasAlive);
  // A node that was cut off before it died has seen nobody alive.
  const links = (alive.length ? alive : others).slice(0, MAX_OFFERED)
    .map((master, index) => [index > 0 && ' or ', h('a', { href: viewAt(master) }, master.name)]);
  return links.length > 0 && h('span', {}, alive.length ? ' Continue at ' : ' Try ', links, '.');
}
