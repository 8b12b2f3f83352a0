// The jobs of neighbours that run on the workers of this cluster. All their texts come from strangers.

import { ask } from './api.js';
import { $, h, render } from './dom.js';
import { count } from './format.js';
import { cluster } from './model.js';
import { bytes, gather, panel, span, table } from './parts.js';

/** @typedef {import('./parts.js').Master & { guestJobs: number }} Master */

const MAX_ROWS = 12;
let isAsking = false;

/**
 * The panel, or nothing if no guest runs.
 * @param {string} id
 */
export async function guestsPanel(id) {
  /** @type {Master[]} */
  const masters = cluster.masters;
  const hosts = masters.filter(master => master.takesActions && master.guestJobs > 0);
  const { entries, notes } = await gather(async master => (await ask({ TASK: 'LOANS', GUESTS: true }, master)).GUESTS ?? [], hosts);
  const more = hosts.reduce((sum, master) => sum + master.guestJobs, 0) - MAX_ROWS;
  return entries.length > 0 && panel(id, 'Guests', h('p.muted', {}, 'Jobs of neighbours that run here'), notes,
    table(entries.slice(0, MAX_ROWS), guest => `${guest.JOB_ID} ${guest.ATTEMPT} ${guest.WORKER_UUID}`, [
      ['neighbour', guest => h('bdi', {}, guest.NEIGHBOUR)],
      ['user', guest => h('bdi', {}, guest.USER), 'short'],
      ['worker', guest => guest.WORKER_NAME, 'short'],
      ['running for', guest => span(guest.DURATION_MS), 'short'],
      ['CPU time', guest => span(guest.CPU_MS), 'short'],
      ['memory', guest => bytes(guest.PEAK_MEMORY), 'short'],
      ['command', guest => h('code', {}, guest.COMMAND), 'wide'],
    ]),
    more > 0 && h('p.muted', {}, `And ${count(more, 'other')}. `, h('code', {}, 'mutirao job ls'), ' lists all.'));
}

/** Draws the panel in the overview. */
export async function drawGuests() {
  if (isAsking) return;
  isAsking = true;
  render($('guests'), await guestsPanel('guests-now'));
  isAsking = false;
}
