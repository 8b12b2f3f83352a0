// Starts the dashboard: draws its header, and has the other parts drawn for each state.

import { submitJobs } from './actions.js';
import { $, h, render } from './dom.js';
import { drawEvents } from './events.js';
import { drawFarms } from './farms.js';
import { drawFavours } from './favours.js';
import { count, duration, number } from './format.js';
import './history.js';
import { drawArrows } from './loans.js';
import { aliveMasters, cluster, load, sum } from './model.js';
import { drawQueue } from './queue.js';
import { drawSelection } from './selection.js';
import { follow } from './stream.js';

function drawTotals() {
  const masters = aliveMasters();
  const workers = cluster.workers.filter(worker => worker.at.alive && worker.status !== 'AWAY');
  const lent = workers.filter(worker => worker.lent || worker.borrowers.length > 0).length;
  const total = (label, value, bad) => h('div', {}, h('dt', {}, label), h('dd', { class: bad && 'failed' }, cluster.lost ? '?' : value));
  render($('totals'),
    total('masters', `${masters.length}/${cluster.masters.length}`, masters.length < cluster.masters.length),
    total('workers', number(workers.length + (sum(masters, 'unlisted') ?? 0))),
    total('lent', number(lent)),
    total('waiting', number(sum(masters, 'waiting'))),
    total('running', number(sum(masters, 'running'))));
  // A screen reader announces only this, because the numbers change too often.
  const leader = masters.find(master => master.leader);
  render($('spoken'), cluster.lost ? 'No contact with the node.'
    : `${masters.length} of ${cluster.masters.length} masters alive.${leader ? ` ${leader.name} leads.` : ''}${lent ? ' Workers are lent.' : ''}`);
}

function drawConnection(age, lost) {
  const source = cluster.viewer?.name ?? location.host;
  document.title = `${lost ? 'No contact · ' : ''}${source} · mutirão`;
  document.body.classList.toggle('lost', lost);
  document.body.classList.toggle('node', Boolean(cluster.viewer));
  // A node's notice says that it is busy, which may be over by now.
  if (cluster.viewer) $('notice').hidden = lost || !(cluster.viewer.saturated || cluster.viewer.hot);
  $('submit').disabled = lost;
  render($('connection'), lost ? '✕ No contact' : `● Live from ${source}`);
  render($('lost'), lost && [`No contact with ${source}. `, cluster.sent && `What you see is ${duration(age)} old. `, 'Reconnecting…',
    cluster.protected && ' If your token has expired, reload the page.']);
}

function drawProxies() {
  $('proxies').hidden = !cluster.proxies.length;
  render($('proxy-list'), cluster.proxies.map(([url, services]) => h('li', { key: url },
    h('a.name.colour-0', { href: `${url}/proxy/` }, url), ' serves ',
    Object.entries(services).map(([name, servers]) => `${name} (${count(servers, 'registered server')})`).join(', '))));
}

function draw() {
  for (const part of [drawTotals, drawFarms, drawProxies, drawQueue, drawEvents, drawFavours, drawSelection]) part();
}

$('submit').onclick = () => submitJobs();
for (const button of document.querySelectorAll('dialog .close')) button.onclick = () => button.closest('dialog').close();
document.addEventListener('nodeselected', draw);
addEventListener('resize', drawArrows);
follow((state, age, lost) => {
  if (state) load(state, age, lost);
  if (state || lost) drawConnection(age, lost);
  if (state) draw();
});
