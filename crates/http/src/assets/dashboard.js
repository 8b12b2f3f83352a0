// Starts the dashboard: draws its header, and has the other parts drawn for each state.

import { submitJobs } from './actions.js';
import './apps.js';
import { drawAttention, otherMasters } from './attention.js';
import { drawCircles } from './circles.js';
import { $, h, render } from './dom.js';
import { drawEvents } from './events.js';
import { drawFarms } from './farms.js';
import './favours.js';
import { count, duration, number } from './format.js';
import { drawGpus } from './gpus.js';
import { drawGuests } from './guests.js';
import './history.js';
import './jobs.js';
import { drawArrows } from './loans.js';
import { aliveMasters, cluster, load } from './model.js';
import { drawQueue } from './queue.js';
import './schedules.js';
import { drawSelection } from './selection.js';
import { follow } from './stream.js';
import './timeline.js';
import './values.js';
import { addView, drawView, viewTitle } from './views.js';

function drawTotals() {
  const masters = aliveMasters();
  const { workers, lent, waiting, running } = cluster.totals;
  const total = (label, value, bad) => h('div', {}, h('dt', {}, label), h('dd', { class: bad && 'failed' }, cluster.lost ? '?' : value));
  render($('totals'),
    total('masters', `${masters.length}/${cluster.masters.length}`, masters.length < cluster.masters.length),
    total('workers', number(workers)),
    total('lent', number(lent)),
    total('waiting', number(waiting)),
    total('running', number(running)));
  // A screen reader announces only this, because the numbers change too often.
  const leader = masters.find(master => master.leader);
  render($('spoken'), cluster.lost ? 'No contact with the node.'
    : `${masters.length} of ${cluster.masters.length} masters alive.${leader ? ` ${leader.name} leads.` : ''}${lent ? ' Workers are lent.' : ''}`);
}

function drawConnection(age, lost) {
  const source = cluster.viewer?.name ?? location.host;
  document.body.classList.toggle('lost', lost);
  document.body.classList.toggle('node', Boolean(cluster.viewer));
  // A node's notice says that it is busy, which may be over by now.
  if (cluster.viewer) $('notice').hidden = lost || !cluster.viewer.saturated;
  $('submit').disabled = lost;
  render($('connection'), lost ? '✕ No contact' : `● Live from ${source}`);
  render($('lost'), lost && [`No contact with ${source}. `, cluster.sent && `What you see is ${duration(age)} old. `, 'Reconnecting…', otherMasters(),
    cluster.protected && ' If your token has expired, reload the page.']);
}

function drawProxies() {
  $('proxies').hidden = !cluster.proxies.length;
  render($('proxy-list'), cluster.proxies.map(([url, services]) => h('li', { key: url },
    h('a.name.colour-0', { href: `${url}/proxy/` }, url), ' serves ',
    Object.entries(services).map(([name, servers]) => `${name} (${count(servers, 'registered server')})`).join(', '))));
}

function drawOverview() {
  for (const part of [drawFarms, drawGpus, drawCircles, drawGuests, drawProxies, drawQueue, drawEvents, drawSelection]) part();
}

/** Draws what stands above every view, and then the view. */
function draw() {
  drawTotals();
  drawView();
  drawAttention();
  document.title = `${cluster.lost ? 'No contact · ' : ''}${viewTitle()}${cluster.viewer?.name ?? location.host} · mutirão`;
}

addView('overview', { draw: drawOverview, offered: () => true });
addEventListener('hashchange', () => cluster.now && draw());
$('submit').onclick = () => submitJobs();
for (const button of document.querySelectorAll('dialog .close')) button.onclick = () => button.closest('dialog').close();
document.addEventListener('nodeselected', draw);
addEventListener('resize', () => $('overview-view').hidden || drawArrows());
follow((state, age, lost) => {
  if (state) load(state, age, lost);
  if (state || lost) drawConnection(age, lost);
  if (state) draw();
});
