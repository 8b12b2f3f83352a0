// The jobs of all living masters by service, and the throughput.

import { $, h, render } from './dom.js';
import { count, duration, number } from './format.js';
import { listJobs } from './jobs.js';
import { aliveMasters, byName, cluster, sum } from './model.js';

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
    missing > 0 && h('p.muted', {}, `Without the jobs of ${count(missing, 'master')} out of reach.`));
}

function table(masters) {
  const shares = masters.flatMap(master => Object.entries(master.services ?? {}).map(([name, jobs]) => ({ ...jobs, name, master })));
  const services = [...new Set(shares.sort(byName).map(share => share.name))];
  if (!services.length) {
    const idle = sum(masters, 'waiting') === 0 && !sum(masters, 'running');
    return h('p.empty', {}, idle ? 'No job is waiting or running.' : 'No figures by service.');
  }
  const cell = (service, column) => {
    const found = shares.filter(share => share.name === service && share[column] > 0);
    const total = number(sum(found, column) ?? 0);
    const askable = found.map(share => share.master).filter(master => master.takesActions);
    const onclick = () => listJobs(service, column, askable);
    return h('td', { class: found.length ? column : 'muted' },
      askable.length ? h('button.link', { onclick, 'aria-label': `${total} ${column} in ${service}: show why` }, total) : total);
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
  const bars = rates.map((rate, index) => `M${index + 0.5} 1v${-rate / (peak || 1)}`).join('');
  return h('figure', {},
    h('figcaption.figures', {}, h('span', {}, h('b', {}, number(cluster.lost ? undefined : rates.at(-1))), ' jobs/s'),
      h('span.end', {}, `last 5 min, peak ${number(peak)}`)),
    h('svg.chart', { viewBox: `0 0 ${STEPS} 1`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, h('path', { d: bars })));
}
