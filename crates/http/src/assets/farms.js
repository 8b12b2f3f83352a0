// A card for each master, with its queue and its workers.

import { $, h, render } from './dom.js';
import { count, duration, number } from './format.js';
import { drawArrows, withTravel } from './loans.js';
import { cluster, selects, sum } from './model.js';
import { prose } from './parts.js';

// Above these numbers, workers are dots until their farm is opened.
const NAMED_IN_FARM = 12;
const NAMED_IN_CLUSTER = 60;
const SHORT_NAME = 6;
const MAX_COUNTED = 100;
const SYMBOLS = { ALIVE: '●', TIMEOUT: '✕', LEFT: '■' };
// Workers with these statuses are shown, but not counted.
const ABSENT = { AWAY: 'muted', LOST: 'failed', ABSENT: 'failed' };
const memories = new Map();

export function drawFarms() {
  const { masters } = cluster;
  for (const identity of memories.keys()) {
    if (!masters.some(master => master.identity === identity)) memories.delete(identity);
  }
  $('farms').classList.toggle('many', masters.length > 8);
  withTravel(() => render($('farms'), masters.length ? masters.map(farm) : h('p.empty', {}, 'No master has reported yet.')));
  $('legend').hidden = !$('farms').querySelector('.dot');
  drawArrows();
}

/** Puts each worker in the place that it had `before`, and new ones in the first free places. */
function seat(before, workers) {
  const standing = new Map(workers.map(worker => [worker.identity, worker]));
  const places = before.map(previous => standing.get(previous?.identity));
  const seated = new Set(places);
  for (const worker of workers.filter(worker => !seated.has(worker))) {
    const free = places.indexOf(undefined);
    places[free < 0 ? places.length : free] = worker;
  }
  return places.slice(0, places.findLastIndex(Boolean) + 1);
}

function farm(master) {
  const { own, guests, unlisted = 0, alive } = master;
  const memory = memories.get(master.identity) ?? { own: [], guests: [] };
  memories.set(master.identity, memory);
  [memory.own, memory.guests] = [seat(memory.own, own), seat(memory.guests, guests)];
  const large = Math.max(own.length, guests.length) > NAMED_IN_FARM;
  const open = memory.open ?? !(large || cluster.workers.length > NAMED_IN_CLUSTER);
  const width = workers => workers.some(worker => worker?.name.length > SHORT_NAME || worker?.seen !== undefined) && 'long';
  const group = workers => h('div', { class: open ? ['workers', width(workers)] : 'dots', 'aria-hidden': !open && 'true' },
    workers.map(worker => (worker ? place(worker, master, open) : h('span'))));
  const toggle = () => { memory.open = !open; drawFarms(); };
  const lent = own.filter(worker => worker.lent);
  const sharing = own.filter(worker => worker.borrowers.length > 0);
  const helping = cluster.workers.filter(worker => worker.borrowers.includes(master));
  const absent = Object.entries(ABSENT).map(([status, tone]) => [status, tone, own.filter(worker => worker.status === status).length]);
  const size = count(own.filter(worker => !(worker.status in ABSENT)).length + unlisted, 'worker');
  const classes = [master.colour, !alive && 'down', alive && master.saturated && 'saturated', open && large && 'wide'];
  return h('article.farm', { key: master.key, class: classes, 'data-name': master.name },
    h('div.title', {},
      h('h3', { class: master.name.length > SHORT_NAME && 'long' }, h('button.name', selects(master), master.name)),
      alive && master.leader && h('span.badge.leader', {}, '★ leader'),
      h('span.badge.status', { class: alive ? 'good' : master.status === 'TIMEOUT' && !master.stopped_cleanly ? 'bad' : 'neutral' },
        `${SYMBOLS[master.status] ?? '?'} ${master.status}`)),
    condition(master),
    master.tag && h('p.reason.member-tag', {}, h('bdi', {}, master.tag)),
    queue(master),
    h('p.caption', {},
      own.length + guests.length > 0
        ? h('button.toggle', { 'aria-expanded': String(open), 'aria-label': `${size} of ${master.name}`, onclick: toggle }, size)
        : h('span', {}, unlisted || master.native ? size : 'No workers reported'),
      absent.map(([status, tone, many]) => many > 0 && h('span', { class: tone }, `${number(many)} ${status.toLowerCase()}`)),
      unlisted > 0 && own.length > 0 && h('span', {}, `${number(unlisted)} not listed`)),
    own.length > 0 && group(memory.own),
    unlisted > 0 && h('div.counted', {}, Array.from({ length: Math.min(unlisted, MAX_COUNTED) }, () => h('i'))),
    lent.length > 0 && h('p.caption', {}, h('b', {}, `− ${lent.length} lent to ${partners(lent, 'at')}`)),
    guests.length > 0 && h('p.caption', {}, h('b', {}, `+ ${guests.length} borrowed from ${partners(guests, 'home')}`)),
    guests.length > 0 && group(memory.guests),
    sharing.length > 0 && h('p.caption', {}, h('b', {}, `Slots of ${count(sharing.length, 'worker')} lent to ${partners(sharing, 'borrowers')}`)),
    helping.length > 0 && h('p.caption', {}, h('b', {}, `Slots of ${count(helping.length, 'worker')} borrowed from ${partners(helping, 'home')}`)),
    withheld(own),
    master.neighbours.filter(({ name }) => !cluster.circleMembers.has(name)).map(neighbour),
    master.reason && h('p.reason', {}, master.reason));
}

/** A line for each reason for which workers are not lent. */
function withheld(workers) {
  return [...new Set(workers.flatMap(worker => worker.not_lent ?? []))].slice(0, NAMED_IN_FARM).map(reason => {
    const those = workers.filter(worker => worker.not_lent === reason);
    return h('p.reason', {}, those.length > 1 ? `${those.length} workers are` : `${those[0].name} is`, ' not lent: ', prose(reason));
  });
}

function neighbour({ name, connected, reason, running, borrowed }) {
  const facts = [running > 0 && `runs ${count(running, 'job')} here`, borrowed > 0 && `runs ${count(borrowed, 'job')} of this master`, reason];
  return h('p.reason.neighbour', {}, 'Neighbour ', h('b', {}, h('bdi', {}, name)), ' is ',
    h('span', { class: !connected && 'failed' }, connected ? 'connected' : 'not connected'), facts.filter(Boolean).map(fact => ` · ${fact}`));
}

export function partners(workers, side) {
  const masters = [...new Set(workers.flatMap(worker => worker[side]))];
  return masters.length > 2 ? count(masters.length, 'master') : masters.map(master => master.name).join(' and ');
}

function condition({ alive, stale, saturated, address, cpu, unreported }) {
  if (!alive) {
    return h('p.condition', {}, h('span', {}, address),
      stale !== undefined && h('b.end', {}, `Last seen ${duration(cluster.now - stale)} ago`));
  }
  return h('p.condition', {},
    h('span', {}, address),
    saturated && h('span.badge.warn', {}, '▲ overloaded'),
    cpu === undefined ? unreported?.includes('CPU') && h('span.end', {}, 'CPU ?') : h('span.end', {}, `CPU ${cpu}%`));
}

/** The length of the queue as a number. Where thresholds decide about loans, also as a bar with both. */
function queue(master) {
  const { waiting, running, startable = waiting, oldest, stale, guestJobs } = master;
  const away = sum(master.neighbours, 'borrowed');
  const { capacity, release } = master.lends_slots ? {} : master;
  if (waiting === undefined && running === undefined) return undefined;
  const x = jobs => `${Math.min(100, (100 * jobs) / (1.5 * capacity || 1))}%`;
  const mark = jobs => jobs !== undefined && h('line', { x1: x(jobs), x2: x(jobs), y2: '100%' });
  const figure = (jobs, label) => (jobs !== undefined || master.unreported !== undefined)
    && h('span', {}, h('b', {}, jobs === undefined ? '?' : number(jobs)), label);
  return h('div', {},
    h('p.figures', {}, figure(waiting, ' waiting'), figure(running === undefined ? running : running + guestJobs, ' running'),
      guestJobs > 0 && h('span.muted', {}, `${number(guestJobs)} of them for neighbours`),
      away > 0 && h('span.muted', {}, `${number(away)} of them at neighbours`)),
    capacity !== undefined && h('svg.gauge', { 'aria-hidden': 'true' },
      h('rect', { width: x(startable ?? 0), height: '100%' }), mark(release), mark(capacity)),
    h('p.thresholds', {},
      h('span', {}, oldest !== undefined && `oldest ${duration((stale ?? cluster.now) - oldest)}`),
      h('span', {}, release !== undefined && `release <${number(release)}`),
      h('span', {}, capacity !== undefined && `overload >${number(capacity)}`)));
}

/** A worker as it appears in the farm of `master`: in person, or as the gap that it has left. */
function place(worker, master, named) {
  const gap = worker.at !== master;
  const guest = worker.home !== master;
  const off = !master.alive || (worker.status && worker.status !== 'LENT');
  const shape = gap ? 'gap' : off ? 'off' : (worker.running > 0 || worker.instances > 0) && 'busy';
  const attributes = { key: worker.key, class: [worker.home.colour, shape, guest && 'guest', ['LOST', 'ABSENT'].includes(worker.status) && 'gone'], [gap ? 'data-gap' : 'data-worker']: worker.key };
  if (!named) return h('i.dot', { ...attributes, title: worker.name });
  return h('button.worker', { ...attributes, ...selects(worker), 'data-name': worker.name },
    h('b', {}, worker.name),
    h('span', {}, gap ? `→ ${worker.at.name}` : activity(worker)),
    worker.seen !== undefined && h('span', {}, `seen ${duration(cluster.now - worker.seen)} ago`),
    worker.borrowers.length > 0 && h('span', {}, `helps ${partners([worker], 'borrowers')}`),
    worker.neighbours.length > 0 && h('span', {}, `helps ${worker.neighbours.length > 2 ? count(worker.neighbours.length, 'neighbour') : worker.neighbours.join(' and ')}`),
    worker.tag && h('span.member-tag', {}, h('bdi', {}, worker.tag)),
    worker.host && h('span', {}, worker.host),
    guest && h('span', {}, `from ${worker.home.name}`));
}

export function activity({ at, status, running, instances, slots }) {
  if (!at.alive && status !== 'LOST' && status !== 'ABSENT') return 'unknown';
  if (status) return status.toLowerCase() + (running ? `, ${count(running, 'job')}` : '');
  if (!running && instances) return count(instances, 'instance');
  if (!running && !slots) return 'present';
  return running ? `runs ${running}${slots > 1 ? `/${slots}` : ''}` : 'idle';
}
