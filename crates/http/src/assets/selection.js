// The bar for the selected master or worker: why it is as it is, and what can be done with it.

import { control, lead, submitJobs } from './actions.js';
import { ask } from './api.js';
import { $, h, render } from './dom.js';
import { activity, partners } from './farms.js';
import { clock } from './format.js';
import { cluster, select, selected } from './model.js';

let explanation = {};
let opener;

document.addEventListener('nodeselected', () => {
  explanation = {};
  if (selected()) opener = document.activeElement;
  drawSelection();
  (selected() ? $('selection') : opener)?.focus({ preventScroll: true });
});
document.addEventListener('acted', () => { explanation.situation = undefined; });
document.addEventListener('keydown', ({ key }) => {
  if (key === 'Escape' && selected() && !document.querySelector('dialog[open]')) select();
});

export function drawSelection() {
  const node = selected();
  $('selection').hidden = !node;
  if (!node) return;
  const master = node.at ?? node;
  explain(node, master);
  const button = (label, onclick, key = label) => h('button', { key, name: label, onclick }, label);
  const verb = node.status === 'DRAINING' || explanation.isDrained ? 'Resume' : 'Drain';
  const shared = node.borrowers?.length > 0 && `slots lent to ${partners([node], 'borrowers')}`;
  const actions = node.at
    ? [button(verb, () => control(verb, node), 'drain'), (node.lent || shared) && button('Release', () => control('Release', node))]
    : [button('Submit jobs', () => submitJobs(node)), button(verb, () => control(verb, node), 'drain'),
      !node.leader && button('Make leader', () => lead(node))];
  const facts = node.at ? [`worker of ${node.home.name}`, node.lent && `lent to ${master.name}`, shared, activity(node)] : [node.status, explanation.isDrained && 'drained', node.address];
  render($('selection'),
    h('div', {},
      h('p', {}, h('b.name', { class: (node.home ?? node).colour }, node.name), ' ', facts.filter(Boolean).join(' · ')),
      h('p.muted', { role: 'status' }, explanation.text ?? master.reason)),
    master.takesActions && node.status !== 'ABSENT' && actions,
    button('Events', () => $('events').focus()),
    button('Close', () => select()));
}

/** Asks the master for its reasons, again whenever the situation of the node has changed. */
async function explain(node, master) {
  const situation = [master.identity, master.status, master.saturated, node.status, node.borrowers?.length].join();
  if (explanation.situation === situation) return;
  const mine = { situation, isDrained: explanation.isDrained };
  explanation = mine;
  if (!master.takesActions || node.status === 'ABSENT') return;
  const question = ask({ TASK: 'WHY', [node.at ? 'WORKER_UUID' : 'PEER']: node.id }, node.status === 'LENT' ? node.home : master);
  mine.text = await question.then(answer => `At ${clock(cluster.now)}: ${answer.WHY}`, error => error.message);
  if (!node.at) mine.isDrained = await ask({ TASK: 'KEYS', PREFIX: `mutirao.drain:${node.id}` }).then(holdsDrainOf(node), () => false);
  drawSelection();
}

const holdsDrainOf = master => ({ KEYS }) => KEYS.some(({ KEY }) => KEY === `mutirao.drain:${master.id}`);
