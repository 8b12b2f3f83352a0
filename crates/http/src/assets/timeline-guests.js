// What the timeline shows of neighbours: their jobs on the workers of one master, and whose workers its jobs have used.

import { ask } from './api.js';
import { present } from './timeline-bars.js';

/** @import { Bars, Master, Track } from './timeline-bars.js' */
/** @import { Fields } from './parts.js' */

/** The most pages of each list, and the most questions about workers, in one round. */
const PAGES = 10;
const COLOURS = 6;

/** @type {Map<string, Master>} By name. They stand in for masters, so that their bars have a colour and a legend. */
export const neighbours = new Map();

/** @param {string} name */
function neighbour(name) {
  // The masters of the cluster take their colours from the other end.
  const colour = `colour-${COLOURS - 1 - (neighbours.size % COLOURS)}`;
  const known = neighbours.get(name) ?? { id: name, identity: `~${name}`, name, colour };
  neighbours.set(name, known);
  return known;
}

export class GuestFeed {
  #next = 0;
  #hasAsked = false;
  /** @type {WeakSet<Track>} */
  #searched = new WeakSet();

  /**
   * @param {Master} master
   * @param {Bars} bars
   */
  constructor(master, bars) {
    this.master = master;
    this.bars = bars;
  }

  /** Fetches the guests that run, and those that have ended since the last time. Throws like `ask`. */
  async fetchGuests() {
    if (this.#hasAsked && !this.master.neighbours?.length) return;
    await this.#list(false, 0);
    const next = await this.#list(true, this.#next);
    this.#hasAsked = next === this.#next;
    this.#next = next;
  }

  /**
   * Looks in the history for the lenders of the workers that belong to no farm.
   * @param {Master[]} masters Those of the cluster.
   */
  async findLenders(masters) {
    const homeless = [...this.bars.tracks].filter(([, track]) => !track.home && !this.#searched.has(track)
      && track.rows.some(row => row.some(bar => bar.master === this.master)));
    for (const [key, track] of homeless.slice(0, PAGES)) {
      this.#searched.add(track);
      const { FACTS } = await ask({ TASK: 'HISTORY', LOCAL: true, WORKER: key, STATE: 'WORKER_BORROWED', LIMIT: 1 }, this.master);
      const name = FACTS?.[0].LENDER;
      if (!name) continue;
      track.home ||= (masters.find(master => master.name === name && master.id !== this.master.id) ?? neighbour(name)).identity;
    }
  }

  /**
   * Returns where the list continues.
   * @param {boolean} ended
   * @param {number} from
   */
  async #list(ended, from) {
    for (let page = 1; ; page++) {
      const { GUESTS = [], NEXT = 0, MORE } = await ask({ TASK: 'LOANS', GUESTS: true, ENDED: ended, FROM: from }, this.master);
      for (const guest of GUESTS) this.#add(guest);
      from = NEXT;
      if (!MORE || !GUESTS.length || page === PAGES) return from;
    }
  }

  /** @param {Fields} guest */
  #add(guest) {
    const { STATE, SERVICE, METHOD, SLOTS, WORKER_UUID: worker } = guest;
    const end = present() - guest.AGE_MS;
    this.bars.add({
      guest,
      kind: { STATE, SERVICE, METHOD, SLOTS, STEM: '' },
      // A neighbour chooses its ids, which must not replace the bars of others.
      job: `${guest.NEIGHBOUR}: ${guest.JOB_ID}`,
      attempt: guest.ATTEMPT,
      master: neighbour(guest.NEIGHBOUR),
      lender: this.master,
      track: this.bars.track(/^[\da-f-]{36}$/i.test(worker) ? worker.slice(0, 8) : worker, guest.WORKER_NAME),
      start: end - guest.DURATION_MS,
      end,
      runs: STATE === 'running',
    });
  }
}
