// Makes loans visible between the farms: workers that travel, and arrows from owners to borrowers.

import { $, h, render } from './dom.js';
import { count } from './format.js';
import { cluster } from './model.js';

const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)');
let whereabouts;
let hasLent = false;

/** Calls `draw`, and lets each worker that has changed its master travel from its old place to the new one. */
export function withTravel(draw) {
  const find = (worker, what = 'worker') => $('farms').querySelector(`[data-${what}="${CSS.escape(worker.key)}"]`);
  // A worker that was only counted until its loan began starts from its gap.
  const hasMoved = ({ identity, home, at }) => whereabouts && (whereabouts.get(identity) ?? home.identity) !== at.identity;
  const moved = reducedMotion.matches ? [] : cluster.workers.filter(hasMoved);
  const measure = () => moved.map(worker => find(worker)?.getBoundingClientRect());
  whereabouts = new Map(cluster.workers.map(worker => [worker.identity, worker.at.identity]));
  const [starts, focused] = [measure(), document.activeElement];
  draw();
  measure().forEach((end, index) => {
    const start = starts[index] ?? find(moved[index], 'gap')?.getBoundingClientRect();
    if (!start || !end) return;
    const [x, y] = [start.x - end.x, start.y - end.y];
    find(moved[index]).animate(
      { translate: [`${x}px ${y}px`, `${x / 2}px ${y / 2 - 40}px`, '0 0'], scale: [1, 1.25, 1], zIndex: [1, 1] },
      { duration: 1200, delay: (400 * index) / moved.length, easing: 'ease-in-out', fill: 'backwards' });
  });
  // The focus goes home with a borrowed worker.
  if (!focused.isConnected && focused.dataset.worker) find({ key: focused.dataset.worker })?.focus({ preventScroll: true });
}

/** Draws the arrows above the farms if these stand in one row. Otherwise they would cross the names. */
export function drawArrows() {
  const cards = [...$('farms').children].map(card => card.getBoundingClientRect());
  const isLending = cluster.workers.some(worker => worker.lent || worker.borrowers.length > 0);
  // Once there has been a loan the room stays, so that loans do not move the page up and down.
  hasLent ||= isLending;
  const inRow = hasLent && cards.length > 1 && cards.every(card => card.y === cards[0].y);
  $('arrows').classList.toggle('shown', inRow);
  if (!inRow) return render($('arrows'));
  const { x: left, height } = $('arrows').getBoundingClientRect();
  const unit = height / 10;
  // Longer arrows start further out and run higher, so that they enclose the shorter ones.
  const anchor = (index, distance) => cards[index].x - left + cards[index].width * (0.5 + 0.3 / distance);
  return render($('arrows'), cluster.masters.map((owner, from) => cluster.masters.map((borrower, to) => {
    const lent = borrower.guests.filter(worker => worker.home === owner).length;
    // The owner's count includes the slots of whole workers.
    const slots = owner.own.some(worker => worker.borrowers.includes(borrower)) && owner.favours?.[borrower.key]?.lent_slots;
    if (!lent && !slots) return undefined;
    const [start, end] = [anchor(from, to - from), anchor(to, from - to)];
    const [top, bend] = [unit * (Math.abs(to - from) > 1 ? 1.5 : 5), Math.sign(to - from) * 2.5 * unit];
    const below = top + Math.abs(bend);
    return h('g', { class: owner.alive && borrower.alive && owner.colour },
      h('path', { d: `M${start} ${height} V${below} Q${start} ${top} ${start + bend} ${top} H${end - bend}
        Q${end} ${top} ${end} ${below} V${height - 2} m${-1.5 * unit} ${-2 * unit} L${end} ${height - 2} l${1.5 * unit} ${-2 * unit}` }),
      h('rect', { x: (start + end) / 2 - 11 * unit, y: top - 2 * unit, width: 22 * unit, height: 4 * unit, rx: 2 * unit }),
      h('text', { x: (start + end) / 2, y: top }, slots ? count(slots, 'slot') : count(lent, 'worker')));
  })));
}
