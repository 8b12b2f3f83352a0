// The jobs of all living masters by service, and the throughput.

import { $, h, render } from './dom.js';
import { count, duration, number } from './format.js';
import { aliveMasters, byName, cluster, sum } from './model.js';
import { addressOf } from './views.js';

const COLUMNS = ['waiting', 'running', 'failed'];
// As THROUGHPUT_STEP in board/state.rs.
const STEP = 5;
const STEPS = 60;

export function drawQueue() {
  const masters = aliveMasters();
  const oldest = Math.min(...masters.map(master => master.oldest ?? Infinity));
  const missing = cluster.masters.length - masters.length;
  render($('oldest'), oldest < Infinity && `The oldest job has waited ${duration(cluster.now - oldest)}`);
  render($('queue'), throughput(), table(masters),
    missing > 0 && h('p.muted', {}, `Excludes the jobs of ${count(missing, 'unreachable master')}.`));
}

function table(masters) {
  const shares = masters.flatMap(master => Object.entries(master.services ?? {}).map(([name, jobs]) => ({ ...jobs, name, master })));
  const services = [...new Set(shares.sort(byName).map(share => share.name))];
  if (!services.length) {
    if (sum(masters, 'guestJobs') > 0) return h('p.empty', {}, 'Only jobs of neighbours are running.');
    const idle = sum(masters, 'waiting') === 0 && !sum(masters, 'running');
    return h('p.empty', {}, idle ? 'No job is waiting or running.' : 'No per-service statistics.');
  }
  const cell = (service, column) => {
    const found = shares.filter(share => share.name === service && share[column] > 0);
    const total = number(sum(found, column) ?? 0);
    const askable = found.map(share => share.master).filter(master => master.takesActions);
    const href = addressOf('jobs', '', { service, state: column });
    return h('td', { class: found.length ? column : 'muted' },
      askable.length ? h('a.link', { href, 'aria-label': `${total} ${column} in ${service}: show why` }, total) : total);
  };
  return h('table', {},
    h('thead', {}, h('tr', {}, ['service', ...COLUMNS].map(name => h('th', { scope: 'col' }, name)))),
    h('tbody', {}, services.map(service => h('tr', { key: service, 'data-name': service },
      h('th', { scope: 'row' }, service), COLUMNS.map(column => cell(service, column))))));
}

function throughput() {
  // The current step is not complete, so it is left out. Reports reach a supervisor up to two steps late.
  const first = cluster.sent - (cluster.sent % STEP) - (STEPS + (cluster.viewer ? 0 : 2)) * STEP;
  const rates = Array.from({ length: STEPS }, (_, index) => (cluster.throughput[first + index * STEP] ?? 0) / STEP);
  const peak = Math.max(...rates);
  const top = roundUp(peak);
  const ticks = (axis, labels) => h('div.ticks', { class: axis }, labels.map(label => h('span', {}, label)));
  const bars = rates.map((rate, index) => `M${index + 0.5} 1v${-rate / top}`).join('');
  return h('figure', {},
    h('figcaption.figures', {}, h('span', {}, h('b', {}, number(cluster.lost ? undefined : rates.at(-1))), ' jobs/s'),
      h('span.end', {}, `peak ${number(peak)}`)),
    h('div.plot', { 'aria-hidden': 'true' },
      ticks('rates', [top, top / 2, 0].map(number)),
      h('svg.chart', { viewBox: `0 0 ${STEPS} 1`, preserveAspectRatio: 'none' }, h('path', { d: bars })),
      ticks('times', ['−5 min', '−4', '−3', '−2', '−1', 'now'])));
}

/** The end of an axis: a round number whose half is round too. */
function roundUp(value) {
  const unit = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return unit * [1, 2, 4, 6, 8, 10].find(times => times * unit >= value);
}
