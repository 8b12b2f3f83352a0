// The events of the last hour, narrowed by the selected node and by the slider.

import { $, h, render } from './dom.js';
import { clock, count, tag, tone } from './format.js';
import { cluster, selected } from './model.js';

const PAGE = 100;
let limit = PAGE;
// A time, not an age, so that the list stands still. Infinity follows the newest events.
let until = Infinity;

function rewind(seconds) {
  [until, limit] = [seconds < 0 ? cluster.now + seconds : Infinity, PAGE];
  drawEvents();
  $('events').scrollTop = 0;
}

$('until').oninput = () => rewind($('until').valueAsNumber);
$('requests').onchange = drawEvents;
$('now').onclick = () => rewind(0);

/** Reports that a supervisor has refused in the last minute, above the farms, where their senders will look. */
function drawRefusals() {
  const recent = cluster.events.filter(event => event.kind === 'REPORT_REFUSED' && cluster.now - event.time < 60);
  render($('refused'), recent.slice(0, 3).map(({ key, text }) => h('p', { key }, `✕ ${text}`)));
}

export function drawEvents() {
  const node = selected();
  const events = cluster.events.filter(event => event.time <= until
    && (!node || [event.master, event.about].includes(node.key))
    && (!event.echo || (event.master === node?.key && event.about !== node.key))
    && (!event.routine || $('requests').checked || !cluster.viewer));
  drawRefusals();
  const position = until === Infinity ? 'Now' : clock(until);
  const more = () => { limit += PAGE; drawEvents(); };
  $('until').value = Math.min(0, until - cluster.now);
  $('until').setAttribute('aria-valuetext', position);
  render($('now'), position);
  render($('events-title'), node ? `Events of ${node.name}` : 'Events');
  render($('events'), events.slice(0, limit).map(row),
    events.length > limit && h('li', { key: 'more' }, h('button.link', { onclick: more }, count(events.length - limit, 'older event'))),
    !events.length && h('li.empty', {}, until === Infinity ? 'No events yet.' : `No events before ${position}.`));
}

/** A sentence that opens to show what the master has recorded. */
function row({ key, time, master, about, kind, text = '', sentence = text }) {
  const names = new Map([master, about].flatMap(key => cluster.nodes.get(key) ?? []).map(node => [node.name, node]));
  for (const node of cluster.masters) names.set(node.name, node);
  const coloured = word => {
    const node = names.get(word);
    return node ? h('b.name', { class: (node.home ?? node).colour }, word) : word;
  };
  const teller = cluster.nodes.get(master);
  return h('li', { key }, h('details', {},
    h('summary', {}, h('time', {}, clock(time)), h('i', { class: tone(kind) }), h('span', {}, sentence.split(/( )/).map(coloured))),
    h('p', {}, tag(kind), teller && h('span.muted', {}, ` at ${teller.name}: `),
      text.split('`').map((part, nth) => (nth % 2 ? h('code', {}, part) : part)))));
}
