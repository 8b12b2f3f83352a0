// A panel with a row for each GPU: its memory, its load, and its jobs with their users.

import { $, h, render } from './dom.js';
import { count } from './format.js';
import { cluster } from './model.js';
import { bytes, panel, state, table } from './parts.js';
import { addressOf } from './views.js';

/** @typedef {import('./parts.js').Fields} Fields */

/** @type {Record<string, string>} */
const LOOKS = { unavailable: 'failed', 'used by others': 'warning', taken: 'running', shared: 'running', free: 'done' };

/** @param {number} fraction */
const bar = fraction => h('svg.share.colour-0', { viewBox: '0 0 1 1', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
  h('rect', { width: fraction, height: 1 }));

/**
 * All bars have one scale, on which the largest card fills the column.
 * @param {Fields} gpu
 * @param {number} largest
 */
function memory({ memory: total, used }, largest) {
  if (!total) return h('span.muted', {}, 'not measured');
  return [`${bytes(used) || '?'} of ${bytes(total)}`,
    h('svg.share.capacity.colour-0', { viewBox: '0 0 1 1', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
      h('rect.total', { width: total / largest, height: 1 }), h('rect', { width: (used ?? 0) / largest, height: 1 }))];
}

/** @param {Fields} gpu */
function jobs({ jobs: ids = [], worker }) {
  const link = (/** @type {string} */ id) => (worker.at.takesActions ? h('a', { href: addressOf('jobs', id) }, id) : id);
  return ids.flatMap((/** @type {string} */ id) => [link(id), ' ']);
}

/** Draws the panel in the overview, or nothing if no worker has a GPU. */
export function drawGpus() {
  /** @type {Fields[]} */
  const workers = cluster.workers;
  const gpus = workers.flatMap(worker => Object.entries(worker.gpus ?? {})
    .map(([unit, gpu]) => ({ ...gpu, worker, key: `${worker.key} ${unit}` })));
  const free = gpus.filter(gpu => gpu.status === 'free').length;
  const largest = Math.max(...gpus.map(gpu => gpu.memory ?? 0));
  render($('gpus'), gpus.length > 0 && panel('gpu-list', 'GPUs', h('p.muted', {}, `${free} of ${count(gpus.length, 'card')} free`),
    table(gpus, gpu => gpu.key, [
      ['card', gpu => [h('bdi', {}, gpu.worker.name), ` GPU\u00a0${gpu.index}`], 'short'],
      ['model', gpu => h('bdi', {}, gpu.model), 'short'],
      ['memory', gpu => memory(gpu, largest), 'short'],
      ['reserved', gpu => bytes(gpu.reserved || undefined), 'short'],
      ['load', gpu => gpu.load !== undefined && [`${gpu.load}\u00a0%`, bar(gpu.load / 100)], 'short'],
      ['status', gpu => [state(gpu.status, LOOKS[gpu.status]), gpu.fault && h('p.muted', {}, gpu.fault)], 'short'],
      ['users', gpu => h('bdi', {}, (gpu.users ?? []).join(', ')), 'short'],
      ['jobs', jobs, 'wide'],
    ])));
}
