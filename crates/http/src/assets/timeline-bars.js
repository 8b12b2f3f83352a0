// The bars of the timeline, and the rows in which they lie. Times are milliseconds since `ORIGIN`.
//
// Slots have no numbers, so each bar goes into the first row of its worker that is free at its start. Only the bars
// after a change are placed again, so that a second costs as much as it has brought.

/**
 * @typedef {{ id: string, name: string, colour: string, identity: string, neighbours?: unknown[] }} Master
 * @typedef {{ STATE: string, STEM: string, SERVICE: string, METHOD: string, BATCH?: string, SLOTS: number }} Kind
 * @typedef {{ from: number, to: number, now: number }} Period Running bars reach to `now`.
 */

/**
 * @typedef {object} Bar One attempt at a job.
 * @property {Kind} kind
 * @property {string} job
 * @property {number} attempt
 * @property {Master} master The master that it ran for.
 * @property {Master} [lender] For a job of a neighbour: the master that reports it.
 * @property {Record<string, any>} [guest] What that master says about it.
 * @property {Track} track
 * @property {number} start
 * @property {number} end While its end is not known: when it was last seen running.
 * @property {boolean} runs
 * @property {Bar[]} [row] The row in which it lies, or one of them.
 */

/**
 * @typedef {object} Track One worker.
 * @property {string} name
 * @property {string} home The `identity` of its owner. Empty if the page has never seen it in a farm.
 * @property {number} until When it was last known to be there. Infinity while it is.
 * @property {number} slots 0 if that is not known.
 * @property {Bar[][]} rows Each is sorted by start. A bar that takes several slots is in several.
 * @property {Bar[]} fresh The bars that are in no row yet.
 * @property {number} changed The bars that start from then on must be placed again.
 */

/** When the page was opened. Browsers keep small integers inside an object, which makes painting much faster. */
export const ORIGIN = Date.now();
export const present = () => Date.now() - ORIGIN;

/** Above this number the oldest bars are dropped. */
const MAX_BARS = 250000;
/** A master learns late that its job on a borrowed slot has ended, so the bars of one slot may overlap this much. */
const OVERLAP_MS = 1000;
/** A job that claims more slots is drawn with this many. */
const MAX_SLOTS = 1024;

/**
 * The place of the last bar that starts at `time` or earlier, or 0.
 * @param {Bar[]} row
 * @param {number} time
 */
export function placeAt(row, time) {
  let low = 0;
  let high = row.length;
  while (high - low > 1) {
    const middle = (low + high) >> 1;
    if (row[middle].start <= time) low = middle;
    else high = middle;
  }
  return low;
}

/**
 * Where a bar ends in its row. It gives way to the next one.
 * @param {Bar[]} row
 * @param {number} at
 * @param {number} now
 */
export function endAt(row, at, now) {
  return Math.min(row[at].runs ? now : row[at].end, at + 1 < row.length ? row[at + 1].start : Infinity);
}

/**
 * Whether nothing has gone wrong with an attempt.
 * @param {Bar} bar
 */
export const isPlain = ({ kind }) => kind.STATE === 'done' || kind.STATE === 'running';

/**
 * What these rows hold in a period: the slot time that was available, that each master has used, and that was used on
 * the slots of another master, in milliseconds; and the number of bars, in all and in each state that is not plain.
 * @param {{ bars: Bar[], track: Track }[]} rows
 * @param {Period} period
 */
export function tally(rows, { from, to, now }) {
  /** @type {Map<Master, { time: number }>} */
  const masters = new Map();
  /** @type {Map<string, number>} */
  const states = new Map();
  /** @type {Set<Bar>} The bars that are in several rows. */
  const wide = new Set();
  let available = 0;
  let borrowed = 0;
  let total = 0;
  for (const { bars, track } of rows) {
    available += Math.max(0, Math.min(to, track.until) - from);
    for (let at = placeAt(bars, from); at < bars.length && bars[at].start < to; at++) {
      const bar = bars[at];
      const time = Math.min(endAt(bars, at, now), to) - Math.max(bar.start, from);
      if (time < 0) continue;
      const sum = masters.get(bar.master);
      if (sum) sum.time += time;
      else masters.set(bar.master, { time });
      if (track.home && track.home !== bar.master.identity) borrowed += time;
      if (bar.kind.SLOTS > 1 && wide.has(bar)) continue;
      if (bar.kind.SLOTS > 1) wide.add(bar);
      if (!isPlain(bar)) states.set(bar.kind.STATE, (states.get(bar.kind.STATE) ?? 0) + 1);
      total++;
    }
  }
  return { available, masters, borrowed, states, total };
}

/**
 * @param {Track} track
 * @param {Bar} bar
 */
function rowFor({ rows, slots }, bar) {
  let soonest;
  let soonestEnd = Infinity;
  for (const row of rows) {
    const last = row.at(-1);
    if (last === bar) continue;
    if (!last || (!last.runs && last.end <= bar.start)) return row;
    if (last.end < soonestEnd) {
      soonest = row;
      soonestEnd = last.end;
    }
  }
  // Without the number of slots, only an overlap that is small for this bar is put down to the clocks.
  const allowed = slots ? OVERLAP_MS : Math.min(OVERLAP_MS, 2 + (bar.end - bar.start) / 4);
  if (soonest && rows.length >= slots && soonestEnd - bar.start <= allowed) return soonest;
  rows.push([]);
  return rows[rows.length - 1];
}

/** @param {Track} track */
function pack(track) {
  const loose = new Set(track.fresh);
  for (const row of track.rows) {
    while (row.length && row[row.length - 1].start >= track.changed) loose.add(/** @type {Bar} */ (row.pop()));
  }
  for (const bar of [...loose].sort((a, b) => a.start - b.start)) {
    for (let slot = 0; slot < Math.min(bar.kind.SLOTS, MAX_SLOTS); slot++) {
      bar.row = rowFor(track, bar);
      bar.row.push(bar);
    }
  }
  while (track.rows.at(-1)?.length === 0) track.rows.pop();
  track.fresh = [];
  track.changed = Infinity;
}

export class Bars {
  /** @type {Map<string, Track>} By the short id of the worker. */
  tracks = new Map();
  /** @type {Map<string, Bar>} By job and attempt. */
  all = new Map();
  /** @type {Set<Bar>} */
  running = new Set();
  /** @type {Bar[]} Those that have not succeeded. */
  marked = [];
  /** The earliest start and the latest end. */
  first = Infinity;
  last = -Infinity;
  /** Bars that ended before this time were dropped. */
  horizon = -Infinity;

  /**
   * @param {string} key
   * @param {string} name
   */
  track(key, name) {
    const track = this.tracks.get(key)
      ?? { name: name || key, home: '', until: -Infinity, slots: 0, rows: [], fresh: [], changed: Infinity };
    this.tracks.set(key, track);
    return track;
  }

  /**
   * Adds a bar, or brings the one of the same attempt up to date.
   * @param {Bar} bar
   */
  add(bar) {
    if (bar.end < this.horizon) return;
    const key = `${bar.job} ${bar.attempt}`;
    const known = this.all.get(key);
    if (known && known.kind.STATE !== 'running') {
      // Both masters of a job with two copies list it. Its id begins with that of the first.
      if (bar.job.startsWith(bar.master.id.slice(0, 8))) known.master = bar.master;
      return;
    }
    const { track } = known ?? bar;
    if (!known) {
      this.all.set(key, bar);
      track.fresh.push(bar);
      track.changed = Math.min(track.changed, bar.start);
    } else {
      // An attempt that has had to wait for its worker begins anew.
      const hasMoved = bar.start > known.start + OVERLAP_MS;
      if (hasMoved) track.changed = Math.min(track.changed, known.start);
      if (known.runs !== bar.runs) track.changed = Math.min(track.changed, known.end - OVERLAP_MS, bar.end - OVERLAP_MS);
      Object.assign(known, bar, { track, row: known.row, start: hasMoved ? bar.start : known.start });
    }
    if (!isPlain(bar)) this.marked.push(known ?? bar);
    if (bar.runs) this.running.add(known ?? bar);
    else if (known) this.running.delete(known);
    track.until = Math.max(track.until, bar.runs ? bar.end + OVERLAP_MS : bar.end);
    this.first = Math.min(this.first, bar.start);
    this.last = Math.max(this.last, bar.end);
  }

  /**
   * Ends the running bars of a master that it has not listed since `time`, where they were last seen.
   * @param {Master} master
   * @param {number} time
   */
  endUnseen(master, time) {
    for (const bar of this.running) {
      if ((bar.lender ?? bar.master) !== master || bar.end >= time) continue;
      bar.runs = false;
      bar.track.changed = Math.min(bar.track.changed, bar.end);
      this.running.delete(bar);
    }
  }

  /** Puts the new bars into rows, and drops the oldest if there are too many. */
  settle() {
    for (const track of this.tracks.values()) {
      if (track.changed < Infinity) pack(track);
    }
    if (this.all.size <= MAX_BARS) return;
    const ends = Float64Array.from(this.all.values(), bar => bar.end).sort();
    this.horizon = ends[ends.length - MAX_BARS * 0.8];
    this.first = this.horizon;
    const stays = (/** @type {Bar} */ bar) => bar.runs || bar.end >= this.horizon;
    this.all.forEach((bar, key) => stays(bar) || this.all.delete(key));
    this.marked = this.marked.filter(stays);
    for (const [key, track] of this.tracks) {
      for (const row of track.rows) {
        const firstKept = row.findIndex(stays);
        row.splice(0, firstKept < 0 ? row.length : firstKept);
      }
      if (track.until < Infinity && !track.rows.some(row => row.length)) this.tracks.delete(key);
    }
  }
}
