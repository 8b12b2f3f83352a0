// Numbers, times and states as people read them.

import { h } from './dom.js';

const NUMBER = new Intl.NumberFormat('en');
const BAD = /TIMEOUT|LOST|FAILED|^failed$|NOK|BURIED|QUARANTINED|UNREACHABLE|TWINS|INCONSISTENT|CRASHED|ROLLED_BACK/;
const NOTABLE = /SATURATED|SLOW|REFUSED|DRAINED/;
const LOAN = /LOAN|LENT|BORROWED|RETURNED|RECALLED/;

export const number = value => (value === undefined ? '–' : NUMBER.format(value));
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? '' : 's'}`;
export const clock = seconds => new Date(seconds * 1000).toTimeString().slice(0, 8);

export function duration(seconds) {
  const [size, unit] = [[86400, 'days'], [3600, 'h'], [60, 'min']].find(([size]) => seconds >= 2 * size) ?? [1, 's'];
  return `${Math.max(0, Math.floor(seconds / size))}\u00a0${unit}`;
}

/** The class that colours the kind of an event or the status of a job. */
export const tone = word => (BAD.test(word) ? 'bad' : NOTABLE.test(word) ? 'warn' : LOAN.test(word) && 'loan');

/** The kind of an event or the status of a job. */
export function tag(word = '') {
  return h('span.tag', { class: tone(word) }, word);
}
