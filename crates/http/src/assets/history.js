// The search in the histories of all masters.

import { ask } from './api.js';
import { $, h, render } from './dom.js';
import { clock, count, tag } from './format.js';
import { cluster } from './model.js';
import { prose } from './parts.js';
import { addView, addressOf } from './views.js';

const PAGE = 25;
let latest;

// The filters are in the address, so that a search survives a reload.
function enter({ query }) {
  const inputs = [...$('search').elements].filter(input => input.name);
  for (const input of inputs) input.value = query.get(input.name.toLowerCase()) ?? '';
  render($('found'));
  search({ TASK: 'HISTORY', LIMIT: PAGE, ...Object.fromEntries(inputs.filter(input => input.value).map(input => [input.name, input.value])) }, []);
}

addView('history', { enter });

$('search').onsubmit = event => {
  event.preventDefault();
  const filters = [...new FormData($('search'))].map(([name, value]) => [name.toLowerCase(), value.trim()]);
  const address = addressOf('history', '', Object.fromEntries(filters));
  if (location.hash === address) enter({ query: new URLSearchParams(filters) });
  else location.hash = address;
};

/** Shows one more page below the `earlier` rows. */
async function search(message, earlier) {
  latest = message;
  render($('searched'), h('p.muted', {}, 'Searching…'));
  const { ENTRIES = [], UNREACHED = [], NEXT, error } = await ask(message).catch(error => ({ error }));
  if (latest !== message) return;
  if (error) {
    render($('searched'), h('p.error', {}, error.message));
    return;
  }
  const rows = [...earlier, ...ENTRIES.map(row)];
  render($('searched'), h('p.muted', {}, rows.length ? `${count(rows.length, 'result')}, newest first.` : 'Nothing was found.'),
    UNREACHED.map(master => h('p.error', {}, `Without ${master.NAME || master.ADDRESS}: ${master.REASON}`)));
  render($('found'), h('ol', {}, rows), NEXT && h('button', { onclick: () => search({ ...message, BEFORE: NEXT }, rows) }, 'More'));
}

function row(entry) {
  const time = cluster.now - entry.AGE_MS / 1000;
  const day = new Date(time * 1000).toLocaleDateString('en', { month: 'short', day: 'numeric' });
  return h('li.entry', {}, h('time', {}, `${day}, ${clock(time)}`), h('b', {}, entry.MASTER_NAME),
    h('p', {}, tag(entry.STATE), ' ', (entry.KIND === 'job' && entry.DETAIL?.startsWith('guest ') ? entry.DETAIL : prose(entry.DETAIL ?? '')), ' ', h('code.muted', {}, entry.LOAN_ID ?? entry.ABOUT)));
}
