// The search in the histories of all masters.

import { ask } from './api.js';
import { $, h, render } from './dom.js';
import { clock, count, tag } from './format.js';
import { cluster } from './model.js';
import { prose, stateWord } from './parts.js';
import { STATUSES } from './records.js';
import { addView, addressOf } from './views.js';

const PAGE = 25;
let latest;

// The filters are in the address, so that a search survives a reload.
function enter({ query }) {
  const inputs = [...$('search').elements].filter(input => input.name);
  for (const input of inputs) input.value = query.get(input.name.toLowerCase()) ?? '';
  render($('found'));
  const message = { TASK: 'HISTORY', LIMIT: PAGE, ...Object.fromEntries(inputs.filter(input => input.value).map(input => [input.name, input.value])) };
  // A master filters by one state, so each has its own request.
  const names = (query.get('state') ?? '').toLowerCase().split(',').map(name => name.trim());
  const states = names.flatMap(name => STATUSES.get(name === 'done' ? 'succeeded' : name) ?? name.toUpperCase()).filter(Boolean);
  search(states.length ? [...new Set(states)].map(STATE => ({ ...message, STATE })) : [message], []);
}

addView('history', { enter });

$('search').onsubmit = event => {
  event.preventDefault();
  const filters = [...new FormData($('search'))].map(([name, value]) => [name.toLowerCase(), value.trim()]);
  const address = addressOf('history', '', Object.fromEntries(filters));
  if (location.hash === address) enter({ query: new URLSearchParams(filters) });
  else location.hash = address;
};

/** Shows one more page of each request, merged with the `earlier` entries. */
async function search(messages, earlier) {
  latest = messages;
  render($('searched'), h('p.muted', {}, 'Searching…'));
  const pages = await Promise.all(messages.map(message => ask(message).catch(error => ({ error }))));
  if (latest !== messages) return;
  const { UNREACHED = [], error } = pages.find(page => page.error) ?? pages[0];
  if (error) {
    render($('searched'), h('p.error', {}, error.message));
    return;
  }
  const entries = [...earlier, ...pages.flatMap(page => page.ENTRIES ?? []).map(entry => ({ ...entry, time: cluster.now - entry.AGE_MS / 1000 }))];
  if (new Set(entries.map(entry => entry.STATE)).size > 1 && messages[0].STATE) entries.sort((a, b) => b.time - a.time);
  const rows = entries.map(row);
  const next = messages.map((message, at) => ({ ...message, BEFORE: pages[at].NEXT })).filter(message => message.BEFORE);
  render($('searched'), h('p.muted', {}, rows.length ? `${count(rows.length, 'result')}, newest first.` : 'Nothing was found.'),
    UNREACHED.map(master => h('p.error', {}, `Without ${master.NAME || master.ADDRESS}: ${master.REASON}`)));
  render($('found'), h('ol', {}, rows), next.length > 0 && h('button', { onclick: () => search(next, entries) }, 'More'));
}

function row(entry) {
  const { time } = entry;
  const day = new Date(time * 1000).toLocaleDateString('en', { month: 'short', day: 'numeric' });
  return h('li.entry', {}, h('time', {}, `${day}, ${clock(time)}`), h('b', {}, entry.MASTER_NAME),
    h('p', {}, tag(stateWord(entry.STATE)), ' ', (entry.KIND === 'job' && entry.DETAIL?.startsWith('guest ') ? entry.DETAIL : prose(entry.DETAIL ?? '')), ' ', h('code.muted', {}, entry.LOAN_ID ?? entry.ABOUT)));
}
