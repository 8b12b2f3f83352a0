// A panel for each circle, with a small tile for each member: whether it is on, what runs, and the favours.

import { $, h, render } from './dom.js';
import { askForFavours, slotTime } from './favours.js';
import { count, duration } from './format.js';
import { byName, cluster, sum } from './model.js';
import { panel } from './parts.js';

/** @typedef {import('./parts.js').Fields} Fields */
/** @typedef {{ name: string, circle: string, seen?: number, links: Fields[] }} Member */

const ASK_EVERY_MS = 5000;
/** @type {Fields[]} */
let favours = [];
let nextQuestion = 0;

/** @param {Member} member */
function activity({ seen, links }) {
  if (cluster.lost) return 'unknown';
  if (!links.length) return seen === undefined ? 'off' : `off, seen ${duration(cluster.now - seen)} ago`;
  const here = sum(links, 'running');
  const there = sum(links, 'borrowed');
  const jobs = [here > 0 && `${count(here, 'job')} here`, there > 0 && `${count(there, 'job')} there`].filter(Boolean);
  return jobs.length ? h('b', {}, jobs.join(', ')) : 'connected';
}

/** @param {Member} member */
function tile(member) {
  const { name, links } = member;
  // The id of a neighbour begins with the name that this lab has given it.
  const account = favours.filter(entry => entry.PEER.startsWith(`${name}/`));
  const total = (/** @type {string} */ field) => slotTime(sum(account, field) ?? 0);
  const title = [name, ...links.map(link => link.reason)].filter(Boolean).join('\n');
  return h('li', { key: name, class: !links.length && 'away', title },
    h('p', {}, h('b', {}, h('bdi', {}, name.split('@')[0])), h('span', {}, activity(member))),
    h('p.muted', {}, `we lent ${total('LENT_MS')}, borrowed ${total('BORROWED_MS')}`));
}

/**
 * @param {string} name
 * @param {Member[]} members
 */
function circle(name, members) {
  const connected = members.filter(member => member.links.length).length;
  const summary = `${connected} connected, ${members.length - connected} off`;
  return panel(`circle-${name}`, `Circle ${name}`, h('p.muted', {}, summary), h('ul.circle', {}, members.map(tile)));
}

/** Draws the panels in the overview. */
export async function drawCircles() {
  /** @type {Fields[]} */
  const masters = cluster.masters;
  const links = masters.filter(master => master.wasAlive).flatMap(master => master.neighbours).filter(link => link.connected);
  /** @type {Member[]} */
  const members = [...cluster.circleMembers].map(([name, member]) => ({ ...member, name, links: links.filter(link => link.name === name) }));
  const names = [...new Set(members.map(member => member.circle))].sort();
  render($('circles'), names.map(name => circle(name, members.filter(member => member.circle === name).sort(byName))));
  if (!members.length || cluster.lost || Date.now() < nextQuestion) return;
  nextQuestion = Infinity;
  favours = (await askForFavours()).entries;
  nextQuestion = Date.now() + ASK_EVERY_MS;
  drawCircles();
}
