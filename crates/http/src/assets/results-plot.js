// A scatter plot of one column of the results against another. A third one may give the points their colours.

import { h } from './dom.js';
import { count, number } from './format.js';
import { cell, numberIn } from './results-data.js';

/** @typedef {import('./results-data.js').Row} Row */
/** @typedef {import('./results-data.js').Column} Column */
/** @typedef {{ place: (text: string) => number, ticks: string[], isLog?: boolean }} Axis Places are from 0 to 1. */

export const COLOURS = [0, 3, 1, 2, 5, 4];
const MOST_TICKS = 6;

/**
 * The values of a list of `mutirao each` have only its number as their name.
 * @param {Column} column
 */
export const label = ({ kind, title }) => (kind === 'input' && /^\d+$/.test(title) ? `{${title}}` : title);

/** @param {string[]} ticks */
const thinned = ticks => ticks.filter((_, index) => index % Math.ceil(ticks.length / MOST_TICKS) === 0);

/** @param {number} value */
function tick(value) {
  const round = Number(value.toPrecision(12));
  return round && (Math.abs(round) < 1e-4 || Math.abs(round) >= 1e7) ? round.toExponential() : String(round);
}

/**
 * @param {string[]} texts
 * @returns {Axis}
 */
function namedAxis(texts) {
  const places = new Map([...new Set(texts)].map((text, index) => [text, index]));
  return { place: text => ((places.get(text) ?? 0) + .5) / places.size, ticks: thinned([...places.keys()]) };
}

/**
 * It is logarithmic if half of the values would otherwise crowd at its beginning, as learning rates do.
 * @param {string[]} texts Finite numbers, at least one.
 * @returns {Axis}
 */
function numericAxis(texts) {
  const values = [...new Set(texts.map(Number))].sort((a, b) => a - b);
  const largest = values[values.length - 1];
  const isLog = values[0] > 0 && largest >= 100 * values[0] && values[(values.length - 1) >> 1] <= largest / 8;
  const scaled = (/** @type {number} */ value) => (isLog ? Math.log10(value) : value);
  const low = scaled(values[0]);
  const width = scaled(largest) - low;
  const power = 10 ** Math.floor(Math.log10(width / MOST_TICKS));
  const steps = [1, 2, 5, 10, 20].map(times => times * power);
  const step = steps.find(size => width / size < MOST_TICKS && (!isLog || size >= 1));
  if (!step) return namedAxis(texts);
  const place = (/** @type {string} */ text) => .04 + .92 * (scaled(Number(text)) - low) / width;
  const marks = Array.from({ length: MOST_TICKS + 2 }, (_, index) => (Math.floor(low / step) + index) * step);
  const ticks = marks.map(mark => tick(isLog ? 10 ** mark : mark));
  return { place, ticks: ticks.filter(text => place(text) >= 0 && place(text) <= 1), isLog };
}

/**
 * @param {Row[]} rows
 * @param {Column} x
 * @param {Column} y
 * @param {Column} [colour] It has no more values than there are `COLOURS`.
 */
export function plot(rows, x, y, colour) {
  const hasNumber = (/** @type {Row} */ row, /** @type {Column} */ column) => Number.isFinite(numberIn(cell(row, column)));
  // What a failed job has printed last may be any step on its way.
  const points = rows.filter(row => row.job.STATUS === 'OK' && hasNumber(row, y) && (!x.isNumeric || hasNumber(row, x)));
  if (!points.length) return h('p.empty', {}, `No job that is done has a number in ${y.title}.`);
  const across = (x.isNumeric ? numericAxis : namedAxis)(points.map(row => cell(row, x)));
  const up = numericAxis(points.map(row => cell(row, y)));
  const left = (/** @type {string} */ text) => `${100 * across.place(text)}%`;
  const top = (/** @type {string} */ text) => `${100 - 100 * up.place(text)}%`;
  const groups = colour ? [...new Set(rows.map(row => cell(row, colour)))] : [];
  const point = (/** @type {Row} */ row) => h('circle', {
    cx: left(cell(row, x)), cy: top(cell(row, y)), r: points.length > 500 ? 2 : 4.5,
    class: `colour-${COLOURS[colour ? groups.indexOf(cell(row, colour)) : 0]}`,
  }, h('title', {}, `${[...row.input.values()].join(', ')}: ${cell(row, y)}`));
  const short = (/** @type {string} */ text) => (text.length > 12 && !x.isNumeric ? `…${text.slice(-11)}` : text);
  const title = (/** @type {Column} */ column, /** @type {Axis} */ axis) => label(column) + (axis.isLog ? ' (logarithmic)' : '');
  return h('figure.scatter', {},
    h('p.legend', {}, h('b', {}, title(y, up)), groups.map((text, index) => h('bdi', { class: `colour-${COLOURS[index]}` }, `● ${text}`))),
    h('svg', { role: 'img', 'aria-label': `${y.title} against ${x.title}. The table has the numbers.` },
      up.ticks.map(text => [h('line', { x2: '100%', y1: top(text), y2: top(text) }), h('text.up', { x: -8, y: top(text) }, text)]),
      across.ticks.map(text => [h('line', { y2: '100%', x1: left(text), x2: left(text) }), h('text', { x: left(text), y: '100%', dy: 18 }, short(text))]),
      points.map(point)),
    h('figcaption', {}, h('b', {}, title(x, across)), points.length < rows.length
      && h('p.muted', {}, `${number(points.length)} of ${count(rows.length, 'job')}. The others are not done, or have no number here.`)));
}
