// The events of the last hour, narrowed by the selected node and by the slider.

import { $, h, render } from './dom.js';
import { clock, count, tag } from './format.js';
import { cluster, selected, selects } from './model.js';

const UUID = /\b[\da-f]{8}-[\da-f-]{27}\b/g;
// These repeat while a master is saturated, and would push the loans themselves out of view.
const REQUESTS = ['LOAN_ASKED', 'LOAN_REFUSED'];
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
    && ($('requests').checked || !REQUESTS.includes(event.kind)));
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

function row({ key, time, master, about, kind, text = '' }) {
  const name = node => node && h('button.name', { ...selects(node), class: (node.home ?? node).colour }, node.name);
  const readable = text.replace(UUID, id => cluster.masters.find(known => known.id === id)?.name ?? id.slice(0, 8));
  // The figures that follow the first semicolon matter less.
  const [main, figures] = readable.split(/(;.*)/s);
  const subject = cluster.nodes.get(about);
  const at = subject ? ` ${main.replace(/[`,:]/g, ' ')} `.indexOf(` ${subject.name} `) : -1;
  const sentence = at < 0 ? main : [main.slice(0, at), name(subject), main.slice(at + subject.name.length)];
  return h('li.entry', { key }, h('time', {}, clock(time)), h('span', {}, name(cluster.nodes.get(master))),
    h('p', {}, tag(kind), ' ', sentence, h('span.muted', {}, figures)));
}
