// The view `#/timeline`, and `#/timeline/BATCH`: a row for each slot, and a bar for each attempt at a job.
// This file has its controls and texts. The others fetch the bars, put them into rows, and paint them.

import { $, h, render } from './dom.js';
import { count, duration, number } from './format.js';
import { byName, cluster as untyped } from './model.js';
import { bytes, span as timeText } from './parts.js';
import { Bars, placeAt, present, tally } from './timeline-bars.js';
import { MARKS, Picture, clockAt } from './timeline-canvas.js';
import { Feed } from './timeline-feed.js';
import { neighbours } from './timeline-guests.js';
import { addView, addressOf, repeat } from './views.js';

/** @import { Bar, Master } from './timeline-bars.js' */
/** @import { Farm } from './timeline-canvas.js' */

/**
 * @typedef {Master & { alive: boolean, native: boolean }} Member
 * @type {{ masters: Member[], workers: { key: string, name: string, slots: number, status?: string, host?: string, home: Member }[] }}
 */
const cluster = untyped;

const PAUSE_MS = 500;
/** The right edge is this far in the past, so that it shows only what has been fetched. */
const LAG_MS = 1000;
const LIVE_SPAN_MS = 60000;
const MIN_SPAN_MS = 20;
const MAX_SPAN_MS = 366 * 86400000;

const element = (/** @type {string} */ name) => /** @type {HTMLElement} */ ($(`timeline-${name}`));
const plot = element('plot');
const card = element('card');
const tall = /** @type {HTMLInputElement} */ (element('tall'));
const canvas = /** @type {HTMLCanvasElement} */ (element('canvas'));
const picture = new Picture(canvas);
const stillness = matchMedia('(prefers-reduced-motion: reduce)');

let batch = '';
let bars = new Bars();
/** @type {Map<string, Feed>} By the identity of the master. */
let feeds = new Map();
/** When the last round of fetching began. */
let fetched = -Infinity;
/** @type {'live' | 'all' | 'still'} Whether the period follows the present, holds all bars, or stays. */
let mode = 'live';
let period = { from: 0, to: LIVE_SPAN_MS, now: 0 };
/** @type {Bar | undefined} The bar that the card describes. */
let chosen;
/** Whether it was chosen by a click or a key, and so stays when the pointer moves on. */
let isPinned = false;
/** Whether the picture must be painted again. */
let isOutdated = true;
/** Whether a round of fetching has ended since the texts were written. They cost too much to follow each frame. */
let hasNews = false;

/** @param {AbortSignal} signal */
async function fetchRound(signal) {
  const began = present();
  const rounds = cluster.masters.map(master => {
    const feed = feeds.get(master.identity) ?? new Feed({ ...master }, bars, batch, signal);
    feeds.set(master.identity, feed);
    feed.master.colour = master.colour;
    feed.master.neighbours = master.neighbours;
    if (!master.id) return feed.fail('this node cannot query that master');
    if (!master.alive) return feed.fail('that master does not answer');
    return master.native ? feed.round() : feed.fail('that master is a third-party program');
  });
  for (const [identity, feed] of feeds) {
    if (!cluster.masters.some(master => master.identity === identity)) feed.bars.endUnseen(feed.master, Infinity);
  }
  // A slow master must not hold up the others.
  await Promise.race([Promise.all(rounds), new Promise(resolve => setTimeout(resolve, PAUSE_MS))]);
  if (signal.aborted) return;
  for (const track of bars.tracks.values()) {
    if (track.until === Infinity) track.until = began;
  }
  for (const { key, name, slots, home, status, host } of cluster.workers) {
    if (status === 'LOST' || status === 'ABSENT') continue;
    const track = bars.track(key, name);
    // A worker that is draining or on its way to another master tells no slots.
    Object.assign(track, { name: host ? `${host} ${name}` : name, home: home.identity, until: Infinity, slots: slots || track.slots });
  }
  bars.settle();
  fetched = began;
  hasNews = true;
  isOutdated = true;
}

/** The farms with their workers. A worker that has gone is shown only where it has bars. */
function farms() {
  const isInPeriod = (/** @type {Bar[]} */ row) => {
    const bar = row[placeAt(row, period.to)];
    return bar && bar.start <= period.to && (bar.runs || bar.end >= period.from);
  };
  /** @type {Map<string, Farm>} */
  const all = new Map();
  const others = { identity: '', name: 'Other workers', colour: 'muted' };
  for (const { identity, name, colour } of [...cluster.masters, ...neighbours.values(), others]) {
    all.set(identity, { identity, name, colour, remark: '', tracks: [] });
  }
  for (const track of bars.tracks.values()) {
    if (track.until === Infinity || track.rows.some(isInPeriod)) (all.get(track.home) ?? all.get(''))?.tracks.push(track);
  }
  for (const farm of all.values()) {
    const slots = farm.tracks.reduce((sum, track) => sum + (track.until === Infinity ? Math.max(1, track.slots) : 0), 0);
    const trouble = feeds.get(farm.identity)?.trouble ? ' · does not report its jobs' : '';
    farm.tracks.sort(byName);
    farm.remark = farm.identity.startsWith('~') ? 'another cluster' : farm.identity ? count(slots, 'slot') + trouble : 'gone, or of another cluster';
  }
  return [...all.values()].filter(farm => farm.tracks.length);
}

/** The period that the mode asks for now. */
function wantedPeriod() {
  // Without contact the picture stands still.
  const now = stillness.matches ? fetched : Math.min(present() - LAG_MS, fetched + LAG_MS);
  if (mode === 'still') return { ...period, now };
  if (mode === 'live' || !bars.all.size) return { from: now - (period.to - period.from), to: now, now };
  const end = bars.running.size ? Math.max(now, bars.first + LAG_MS) : bars.last;
  const margin = Math.max(MIN_SPAN_MS, end - bars.first) / 100;
  return { from: bars.first - margin, to: end + (bars.running.size ? 0 : margin), now };
}

/** @param {AbortSignal} signal */
function animate(signal) {
  if (signal.aborted) return;
  requestAnimationFrame(() => animate(signal));
  const wanted = wantedPeriod();
  const edge = (/** @type {typeof period} */ { now, to }) => picture.xOf(period, Math.min(now, to));
  const hasMoved = Math.abs(edge(wanted) - edge(period)) >= 1;
  if (fetched < 0 || !plot.clientWidth || !(isOutdated || hasMoved)) return;
  period = wanted;
  if (isOutdated) layOut();
  picture.paint(period, Math.round(plot.scrollTop * devicePixelRatio), bars.marked, chosen);
  for (const name of ['live', 'all']) element(name).setAttribute('aria-pressed', String(mode === name));
  if (hasNews) describe();
  drawCard();
  isOutdated = false;
  hasNews = false;
}

function layOut() {
  const ratio = devicePixelRatio;
  const rest = document.body.getBoundingClientRect().height - plot.getBoundingClientRect().height;
  const room = Math.floor(Math.max(innerHeight * 0.55, innerHeight - rest - 1));
  picture.layOut(farms(), Math.round(plot.clientWidth * ratio), Math.floor(room * ratio), tall.checked);
  plot.style.maxHeight = `${room + 1}px`;
  canvas.style.height = `${canvas.height / ratio}px`;
  element('rows').style.height = `${picture.height / ratio}px`;
  tall.parentElement?.toggleAttribute('hidden', !picture.isCrowded);
}

/** @param {number} ms */
function lengthOf(ms) {
  return ms < 1000 ? `${Math.round(ms)}\u00a0ms` : ms < 10000 ? `${(ms / 1000).toFixed(1)}\u00a0s` : duration(Math.round(ms / 1000));
}

/** Says in words what the picture shows. */
function describe() {
  const { available, masters, borrowed, states, total } = tally(picture.rows, period);
  const busy = [...masters.values()].reduce((sum, { time }) => sum + time, 0);
  const share = (/** @type {number} */ part, /** @type {number} */ whole) => `${Math.round((100 * part) / (whole || 1))}\u00a0%`;
  const slots = picture.rows.length;
  const span = period.to - period.from;
  const isLoading = [...feeds.values()].some(feed => feed.isBehind);
  const figure = (/** @type {string} */ value, /** @type {string} */ words) => h('span', {}, h('b', {}, value), ` ${words} `);
  const empty = isLoading ? 'Fetching the jobs…' : !slots ? 'There are no workers yet.'
    : bars.all.size ? 'No job ran in this period. “All” shows the others.'
      : batch ? 'No job of this batch has started, or the masters no longer keep them.' : 'No job has run yet.';
  const when = mode === 'live' ? `in the last ${lengthOf(span)}` : `in ${lengthOf(span)} from ${clockAt(period.from)}`;
  render(element('summary'), !total ? h('span', {}, h('b', {}, '\u200b'), empty) : [
    figure(share(busy, available), `of ${count(slots, 'slot')} busy${batch && ' with it'}`),
    figure(share(borrowed, busy), 'of that borrowed'),
    figure(number(total), `${total === 1 ? 'attempt' : 'attempts'} ${when}${isLoading ? ', still fetching' : ''}`)]);
  render(element('legend'),
    [...[...feeds.values()].map(feed => feed.master), ...neighbours.values()].map(master => masters.has(master) && h('li', { key: master.identity },
      h('i', { class: master.colour }), `for ${master.name}`, h('b', {}, share(masters.get(master)?.time ?? 0, busy)))),
    h('li', {}, h('i.borrowed'), 'on a borrowed slot'),
    h('li', {}, h('i.idle'), batch ? 'idle, or other jobs' : 'idle'),
    Object.entries(MARKS).map(([state, { path, colour }]) => (states.has(state) || ['failed', 'recalled'].includes(state))
      && h('li', {}, h('svg', { class: colour, viewBox: '-6 -6 12 12', 'aria-hidden': 'true' }, h('path', { d: path })),
        state === 'lost' ? 'worker lost' : state, h('b', {}, number(states.get(state) ?? 0)))));
  render(element('notes'), [...feeds.values()].map(({ master, trouble, hasGaps }) => (trouble || hasGaps)
    && h('li', {}, trouble ? `Jobs of ${master.name} are missing: ${trouble}.`
      : `Some jobs of ${master.name} are missing: they finished faster than this page fetched them.`)),
  bars.horizon > -Infinity && h('li', {}, `Jobs before ${clockAt(bars.horizon)} are left out, because there are too many.`));
}

/** @param {Bar} bar */
function details({ kind, job, attempt, master, track, start, end, runs, guest }) {
  const owner = feeds.get(track.home)?.master ?? neighbours.get(track.home.slice(1));
  const state = kind.STATE === 'running' && !runs ? 'last seen running' : kind.STATE === 'lost' ? 'worker lost' : kind.STATE.replace('done', 'succeeded');
  return [
    guest ? h('p', {}, h('code', {}, guest.COMMAND))
      : h('p', {}, h('a', { href: addressOf('jobs', job) }, job), ` ${kind.SERVICE}.${kind.METHOD}`),
    h('p', {}, h('b', { class: MARKS[kind.STATE]?.colour }, state),
      runs ? ` since ${clockAt(start)}` : ` after ${lengthOf(end - start)}, started ${clockAt(start)}`,
      attempt > 1 && `, attempt ${attempt}`),
    h('p', {}, 'for ', h('b.name', { class: master.colour }, master.name), ` on ${track.name}`,
      kind.SLOTS > 1 && `, ${kind.SLOTS} slots`, owner && owner !== master && `, borrowed from ${owner.name}`),
    guest?.USER && h('p', {}, 'user ', h('bdi', {}, guest.USER)),
    guest?.CPU_MS !== undefined && h('p', {}, `CPU time ${timeText(guest.CPU_MS)}, memory ${bytes(guest.PEAK_MEMORY)}`),
    kind.BATCH && h('p', {}, 'batch ', h('a', { href: addressOf(batch ? 'batches' : 'timeline', kind.BATCH) }, kind.BATCH)),
  ];
}

/** @param {Bar | undefined} bar */
const rowOf = bar => picture.rows.findIndex(row => row.bars === bar?.row);

function drawCard() {
  const row = picture.rows[rowOf(chosen)];
  card.hidden = !row;
  if (!chosen || !row) return;
  render(card, details(chosen));
  const x = picture.xOf(period, Math.max(chosen.start, period.from)) / devicePixelRatio;
  const below = row.bottom / devicePixelRatio - plot.scrollTop + 8;
  const above = row.top / devicePixelRatio - plot.scrollTop - 8 - card.offsetHeight;
  card.style.left = `${Math.max(0, Math.min(x, plot.clientWidth - card.offsetWidth))}px`;
  card.style.top = `${below + card.offsetHeight > plot.clientHeight && above > 0 ? above : below}px`;
}

/**
 * @param {Bar | undefined} bar
 * @param {boolean} pins
 */
function choose(bar, pins) {
  isOutdated ||= bar !== chosen || pins;
  chosen = bar;
  isPinned = pins && Boolean(bar);
  card.classList.toggle('pinned', isPinned);
  if (isPinned) mode = 'still';
}

/**
 * The bar of a row that is nearest to a time, and how far from it that is.
 * @param {Bar[]} row
 * @param {number} time
 */
function nearest(row, time) {
  const at = placeAt(row, time);
  const near = row.slice(at, at + 2).map(bar => ({ bar, distance: Math.max(0, bar.start - time, bar.runs ? 0 : time - bar.end) }));
  return near.sort((a, b) => a.distance - b.distance).at(0);
}

/** @param {MouseEvent} event */
function barAt({ offsetX, offsetY }) {
  const x = offsetX * devicePixelRatio;
  const y = (offsetY + plot.scrollTop) * devicePixelRatio;
  const time = picture.timeAt(period, x);
  const found = nearest(picture.rows.find(row => row.top <= y && y < row.bottom)?.bars ?? [], time);
  const reach = picture.timeAt(period, x + picture.em / 3) - time;
  return found && x >= picture.left && found.distance <= reach ? found.bar : undefined;
}

/**
 * Shows `span` milliseconds from `from` on, as far as there can be bars.
 * @param {number} from
 * @param {number} span
 */
function show(from, span) {
  const to = Math.min(period.now, Math.max(from + span, Math.min(bars.first, period.now) + span / 10));
  period = { ...period, from: to - span, to };
  mode = 'still';
  isOutdated = true;
}

/**
 * Multiplies the length of the period. The time `fixed` stays in its place; by default that is the present, the chosen bar or the middle.
 * @param {number} factor
 * @param {number} [fixed]
 */
function zoom(factor, fixed) {
  const { from, to } = period;
  const staysLive = mode === 'live' && fixed === undefined;
  const centre = fixed ?? (staysLive ? to : Math.min(to, Math.max(from, chosen?.start ?? (from + to) / 2)));
  const span = Math.min(MAX_SPAN_MS, Math.max(MIN_SPAN_MS, (to - from) * factor));
  show(centre - ((centre - from) * span) / (to - from), span);
  if (staysLive) mode = 'live';
}

/** @param {number} pixels Those of CSS. Positive numbers go forward in time. */
function pan(pixels) {
  show(picture.timeAt(period, picture.left + pixels * devicePixelRatio), period.to - period.from);
}

/**
 * Chooses the next bar in a direction, and brings it into view.
 * @param {number} right
 * @param {number} down
 */
function step(right, down) {
  const { rows } = picture;
  const at = rowOf(chosen);
  const span = period.to - period.from;
  let next;
  if (chosen && at >= 0 && right) {
    next = rows[at].bars[rows[at].bars.indexOf(chosen) + right];
  } else {
    const time = chosen ? (Math.max(chosen.start, period.from) + Math.min(chosen.end, period.to)) / 2 : period.to;
    const ahead = down < 0 && at >= 0 ? rows.slice(0, at).reverse() : rows.slice(at + 1);
    next = ahead.map(row => nearest(row.bars, time)?.bar).find(bar => bar && bar !== chosen);
  }
  if (!next) return;
  choose(next, true);
  if (next.end < period.from || next.start > period.to) show(next.start - span / 2, span);
  const row = rows[rowOf(next)];
  const lowest = (row.bottom - canvas.height) / devicePixelRatio;
  plot.scrollTop = Math.min((row.top - picture.axis) / devicePixelRatio, Math.max(plot.scrollTop, lowest));
}

/** @type {Record<string, () => unknown>} */
const KEYS = {
  ArrowLeft: () => step(-1, 0),
  ArrowRight: () => step(1, 0),
  ArrowUp: () => step(0, -1),
  ArrowDown: () => step(0, 1),
  PageUp: () => pan(-plot.clientWidth / 2),
  PageDown: () => pan(plot.clientWidth / 2),
  '+': () => zoom(0.5),
  '=': () => zoom(0.5),
  '-': () => zoom(2),
  Enter: () => chosen && !chosen.guest && location.assign(addressOf('jobs', chosen.job)),
  Escape: () => choose(undefined, true),
};

plot.onkeydown = event => {
  if (!Object.hasOwn(KEYS, event.key) || event.ctrlKey || event.metaKey || event.altKey) return;
  event.preventDefault();
  KEYS[event.key]();
};

/** @type {{ x: number, hasMoved: boolean } | undefined} */
let drag;
canvas.onpointerdown = event => {
  if (event.button !== 0) return;
  drag = { x: event.clientX, hasMoved: false };
  canvas.setPointerCapture(event.pointerId);
};
canvas.onpointermove = event => {
  if (drag && (drag.hasMoved || Math.abs(event.clientX - drag.x) > 4)) {
    pan(drag.x - event.clientX);
    drag = { x: event.clientX, hasMoved: true };
  } else if (!isPinned) {
    choose(barAt(event), false);
  }
};
canvas.onpointerup = event => {
  if (drag && !drag.hasMoved) choose(barAt(event), true);
  drag = undefined;
};
canvas.onpointercancel = () => { drag = undefined; };
canvas.onpointerleave = () => isPinned || choose(undefined, false);
canvas.addEventListener('wheel', event => {
  // A pinch on a touchpad arrives as the wheel with Ctrl. The bare wheel scrolls, as it does everywhere.
  if (event.ctrlKey || event.metaKey) {
    const turn = Math.max(-40, Math.min(40, event.deltaY));
    zoom(Math.exp(turn / 100), picture.timeAt(period, event.offsetX * devicePixelRatio));
  } else if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) {
    pan(event.deltaX);
  } else {
    return;
  }
  event.preventDefault();
}, { passive: false });

/** @param {typeof mode} wanted */
function switchTo(wanted) {
  if (wanted === 'live' && mode === 'all') period = { ...period, from: period.to - LIVE_SPAN_MS };
  choose(undefined, true);
  mode = mode === wanted ? 'still' : wanted;
}

const outdate = () => { isOutdated = true; };
element('in').onclick = () => zoom(0.5);
element('out').onclick = () => zoom(2);
element('live').onclick = () => switchTo('live');
element('all').onclick = () => switchTo('all');
tall.onchange = outdate;
plot.onscroll = outdate;
addEventListener('resize', outdate);
matchMedia('(prefers-color-scheme: dark)').onchange = outdate;

addView('timeline', {
  enter(visit) {
    batch = visit.subject;
    bars = new Bars();
    feeds = new Map();
    fetched = -Infinity;
    mode = batch ? 'all' : 'live';
    period = { from: 0, to: LIVE_SPAN_MS, now: 0 };
    choose(undefined, true);
    render(element('title'), batch ? ['Timeline of ', h('a', { href: addressOf('batches', batch) }, batch)] : 'Timeline');
    repeat(visit, PAUSE_MS, () => fetchRound(visit.signal));
    animate(visit.signal);
  },
});
