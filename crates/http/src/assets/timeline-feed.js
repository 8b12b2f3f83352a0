// Fetches the attempts of one master with TIMELINE: those that run, and those that have ended since the last time.

import { ask } from './api.js';
import { cluster } from './model.js';
import { present } from './timeline-bars.js';
import { GuestFeed } from './timeline-guests.js';

/** @import { Bars, Kind, Master } from './timeline-bars.js' */

/** The pause between two pages, which leaves the master and the browser time for other work. */
const PAUSE_MS = 10;
/** A round ends after this many pages, so that the running attempts are fetched again. */
const PAGES = 25;

export class Feed {
  /** Why the jobs of this master are missing, as the end of a sentence. */
  trouble = '';
  /** Whether the master has had more attempts than were fetched. */
  isBehind = true;
  /** Whether the master has left attempts out. */
  hasGaps = false;
  #isBusy = false;
  /** @type {string | undefined} */
  #next;
  /** What the browser's clock is ahead of the master's. */
  #offset = Infinity;

  /**
   * @param {Master} master
   * @param {Bars} bars
   * @param {string} batch Empty for all jobs.
   * @param {AbortSignal} signal
   */
  constructor(master, bars, batch, signal) {
    this.master = master;
    this.bars = bars;
    this.batch = batch;
    this.signal = signal;
    this.guests = new GuestFeed(master, bars);
  }

  /** Fetches what is new, unless the last round is still under way. It does not throw. */
  async round() {
    if (this.#isBusy) return;
    this.#isBusy = true;
    try {
      const { began } = await this.#list(true, undefined);
      const { next, more } = await this.#list(false, this.#next);
      this.#next = next;
      if (!this.batch) await this.guests.fetchGuests();
      await this.guests.findLenders(cluster.masters);
      this.isBehind = more;
      this.trouble = '';
      this.bars.endUnseen(this.master, began);
    } catch (error) {
      this.fail(/** @type {Error} */ (error).message.replace(/\.$/, ''));
    }
    this.#isBusy = false;
  }

  /** @param {string} trouble */
  fail(trouble) {
    this.trouble = trouble;
    this.isBehind = false;
    this.bars.endUnseen(this.master, Infinity);
  }

  /**
   * Fetches pages from `next` on. `began` is the time of the first.
   * @param {boolean} running
   * @param {string | undefined} next
   */
  async #list(running, next) {
    let began = Infinity;
    for (let page = 1; ; page++) {
      const sent = present();
      const message = { TASK: 'TIMELINE', RUNNING: running, BATCH: this.batch || undefined, AFTER: next };
      const answer = await ask(message, this.master);
      // The master read its clock between the question and the answer. The offset changes only as much as that demands,
      // so that bars which touch at the master also touch here.
      this.#offset = Math.max(sent - answer.CLOCK_MS, Math.min(this.#offset, present() - answer.CLOCK_MS));
      const now = answer.CLOCK_MS + this.#offset;
      began = Math.min(began, now);
      this.#add(answer, now);
      this.hasGaps ||= Boolean(answer.SKIPPED);
      next = answer.NEXT;
      if (!answer.MORE || page === PAGES || this.signal.aborted) return { began, next, more: Boolean(answer.MORE) };
      await new Promise(resolve => setTimeout(resolve, PAUSE_MS));
    }
  }

  /**
   * @param {{ WORKERS: string[], NAMES: string[], KINDS: Kind[], ATTEMPTS: number[] }} answer
   * @param {number} now
   */
  #add({ WORKERS, NAMES, KINDS, ATTEMPTS }, now) {
    const tracks = WORKERS.map((key, place) => this.bars.track(key, NAMES[place]));
    for (let at = 0; at + 6 <= ATTEMPTS.length; at += 6) {
      const [worker, place, count, attempt, age, took] = ATTEMPTS.slice(at, at + 6);
      const kind = KINDS[place];
      const track = tracks[worker];
      if (!kind || !track) continue;
      const end = now - age;
      const runs = kind.STATE === 'running';
      const job = kind.STEM + count;
      this.bars.add({ kind, job, attempt, master: this.master, track, start: end - took, end, runs, row: undefined });
    }
  }
}
