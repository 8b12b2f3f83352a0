// Lays the rows of the timeline out, and paints them. Lengths are pixels of the screen, not those of CSS.
//
// The bars are written straight into an image, one line for each row, which is then copied to the height of the row.
// That spares a call of `fillRect` for each of a hundred thousand bars.

import { clock } from './format.js';
import { ORIGIN, endAt, isPlain, placeAt } from './timeline-bars.js';

/** @import { Bar, Master, Period, Track } from './timeline-bars.js' */

/**
 * @typedef {{ name: string, identity: string, colour: string, remark: string, tracks: Track[] }} Farm
 * @typedef {{ bars: Bar[], track: Track, top: number, bottom: number }} Row
 */

const CROSS = 'M-4.5-3-3-4.5 0-1.5 3-4.5 4.5-3 1.5 0 4.5 3 3 4.5 0 1.5-3 4.5-4.5 3-1.5 0Z';
/** @type {Record<string, { path: string, colour: string }>} The sign at the end of a bar that has not succeeded. */
export const MARKS = {
  failed: { path: CROSS, colour: 'bad' },
  recalled: { path: 'M4-4.8V4.8L-4.8 0Z', colour: 'warn' },
  lost: { path: 'M0-5 5 0 0 5-5 0Z', colour: 'bad' },
  cancelled: { path: 'M-3.3-3.3H3.3V3.3H-3.3Z', colour: 'muted' },
};
const SECONDS_OF_TICKS = [0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900,
  1800, 3600, 7200, 10800, 21600, 43200, 86400];

/** @param {number} time */
export const clockAt = time => clock((ORIGIN + time) / 1000);

/**
 * A colour such as `#fff` or `#1b5cc4` as a pixel of an image, with this opacity over `behind`.
 * @param {string} colour
 */
function pixel(colour, opacity = 1, behind = colour) {
  const parts = (/** @type {string} */ hex) => (hex.length < 7 ? hex.replace(/\w/g, '$&$&') : hex).match(/\w\w/g) ?? [];
  const back = parts(behind);
  const mixed = parts(colour).map((part, at) => parseInt(part, 16) * opacity + parseInt(back[at], 16) * (1 - opacity));
  return new Uint32Array(Uint8Array.of(mixed[0], mixed[1], mixed[2], 255).buffer)[0];
}

export class Picture {
  /** @type {Row[]} */
  rows = [];
  /** @type {{ farm: Farm, top: number, bottom: number }[]} */
  #farms = [];
  /** @type {ImageData | undefined} */
  #image;
  /** @type {Map<Master, { full: number, light: number, pale: number }>} */
  #paints = new Map();
  /** The size of the font, which all other lengths follow. */
  em = 0;
  /** Where the bars begin. The names of the workers are to the left, and the axis is above. */
  left = 0;
  axis = 0;
  /** The height of all rows with the axis. The canvas shows a part of it if that is too much. */
  height = 0;
  /** Whether the rows are too thin to be told apart unless they may scroll. */
  isCrowded = false;

  /** @param {HTMLCanvasElement} canvas */
  constructor(canvas) {
    this.canvas = canvas;
    this.context = /** @type {CanvasRenderingContext2D} */ (canvas.getContext('2d'));
    this.style = getComputedStyle(canvas);
  }

  /** @param {string} name */
  #colour(name) {
    return this.style.getPropertyValue(`--${name.replace('colour-', 'c')}`).trim();
  }

  /**
   * Fits the rows into the height `room`, unless they are to be `tall`.
   * @param {Farm[]} farms
   * @param {number} width
   * @param {number} room
   * @param {boolean} tall
   */
  layOut(farms, width, room, tall) {
    const em = parseFloat(this.style.fontSize) * devicePixelRatio;
    const rowsOf = (/** @type {Track} */ track) => Math.max(1, track.slots, track.rows.length);
    const tracks = farms.flatMap(farm => farm.tracks);
    const count = tracks.reduce((sum, track) => sum + rowsOf(track), 0);
    this.em = em;
    this.axis = Math.round(1.5 * em);
    const heading = Math.round(1.9 * em);
    const free = Math.max(room / 2, room - this.axis - farms.length * heading);
    this.isCrowded = free / count < 0.6 * em;
    const gap = this.isCrowded && !tall ? 0 : Math.round(0.2 * em);
    const fitting = Math.min(2.2 * em, (free - tracks.length * gap) / count);
    const size = !this.isCrowded ? Math.floor(fitting) : tall ? Math.round(1.1 * em) : fitting;
    this.rows = [];
    let y = this.axis;
    this.#farms = farms.map(farm => {
      y += heading;
      const top = Math.round(y);
      for (const track of farm.tracks) {
        for (let slot = 0; slot < rowsOf(track); slot++, y += size) {
          this.rows.push({ bars: track.rows[slot] ?? [], track, top: Math.round(y), bottom: Math.round(y + size) });
        }
        y += gap;
      }
      return { farm, top, bottom: Math.round(y - gap) };
    });
    const longest = tracks.reduce((most, track) => Math.max(most, track.name.length), 0);
    this.left = Math.round(Math.min(width / 4, (1.9 + 0.56 * Math.min(longest, 20)) * em));
    this.height = Math.round(y);
    const height = Math.min(this.height, room);
    if (this.#image?.width === width && this.#image.height === height) return;
    this.canvas.width = width;
    this.canvas.height = height;
    this.#image = new ImageData(width, height);
  }

  /**
   * @param {Period} period
   * @param {number} time
   */
  xOf({ from, to }, time) {
    return this.left + ((time - from) / (to - from)) * (this.canvas.width - this.left);
  }

  /**
   * @param {Period} period
   * @param {number} x
   */
  timeAt({ from, to }, x) {
    return from + ((x - this.left) / (this.canvas.width - this.left)) * (to - from);
  }

  /**
   * Paints the rows from the height `scroll` on, and frames the `chosen` bar.
   * @param {Period} period
   * @param {number} scroll
   * @param {Bar[]} marked
   * @param {Bar | undefined} chosen
   */
  paint(period, scroll, marked, chosen) {
    const rows = this.rows.filter(row => row.bottom >= scroll + this.axis && row.top < scroll + this.canvas.height);
    // Of rows that share one line of pixels, only one is painted. The marks of all are.
    this.#paintBars(rows.filter(row => row.bottom > row.top), period, scroll);
    this.#paintNames(scroll);
    this.#paintMarks(marked, rows, period, scroll);
    if (chosen) this.#frame(period, scroll, chosen);
    this.#paintAxis(period);
  }

  /**
   * @param {Row[]} rows
   * @param {Period} period
   * @param {number} scroll
   */
  #paintBars(rows, period, scroll) {
    const image = /** @type {ImageData} */ (this.#image);
    const { width, height } = image;
    const pixels = new Uint32Array(image.data.buffer).fill(0);
    const panel = this.#colour('panel');
    const idle = new Uint32Array(width).fill(pixel(this.#colour('line'), 0.4, panel), this.left);
    for (const time of this.#ticks(period).times) idle[Math.round(this.xOf(period, time))] = pixel(this.#colour('line'));
    const hairline = Math.round(devicePixelRatio);
    const line = new Uint32Array(width);
    const hatch = new Uint32Array(width);
    const pitch = 7 * hairline;
    // The hatching moves with the bars.
    const shift = Math.round(-this.xOf(period, -ORIGIN)) % pitch;
    this.#paints.clear();
    for (const row of rows) {
      const isTall = row.bottom - row.top >= 5 * hairline;
      // A worker that has gone is not idle.
      line.set(idle);
      line.fill(0, Math.max(0, Math.round(this.xOf(period, row.track.until))));
      hatch.fill(0);
      this.#paintLine(row, period, line, isTall ? hatch : undefined);
      const bottom = Math.min(row.bottom - (isTall ? hairline : 0), scroll + height);
      for (let y = Math.max(row.top, scroll); y < bottom; y++) {
        const offset = (y - scroll) * width;
        pixels.set(line, offset);
        for (let x = pitch - ((shift + y) % pitch); isTall && x < width; x += pitch) {
          for (let column = x; column < x + hairline; column++) {
            if (hatch[column]) pixels[offset + column] = hatch[column];
          }
        }
      }
    }
    this.context.putImageData(image, 0, 0);
  }

  /**
   * Writes the bars of a row into `line`, and the colours for hatching the borrowed ones into `hatch`.
   * @param {Row} row
   * @param {Period} period
   * @param {Uint32Array} line
   * @param {Uint32Array | undefined} hatch Undefined if the row is too thin for hatching, and for gaps between bars.
   */
  #paintLine({ bars, track }, { from, to, now }, line, hatch) {
    const { left } = this;
    const scale = (line.length - left) / (to - from);
    const gap = hatch ? Math.round(devicePixelRatio) : 0;
    let master;
    let paint = { full: 0, light: 0, pale: 0 };
    for (let at = placeAt(bars, from); at < bars.length && bars[at].start < to; at++) {
      const bar = bars[at];
      const end = endAt(bars, at, now);
      if (end < from) continue;
      if (bar.master !== master) paint = this.#paintOf(bar.master);
      master = bar.master;
      const x = Math.round(left + (Math.max(bar.start, from) - from) * scale);
      const right = Math.max(x + 1, Math.round(left + (Math.min(end, to) - from) * scale));
      const stop = right - x > 3 * gap && end < to ? right - gap : right;
      const colour = isPlain(bar) ? paint.full : paint.pale;
      for (let column = x; column < stop; column++) line[column] = colour;
      if (hatch && track.home && track.home !== master.identity) hatch.fill(paint.light, x, stop);
    }
  }

  /** @param {Master} master */
  #paintOf(master) {
    let paint = this.#paints.get(master);
    if (!paint) {
      const colour = this.#colour(master.colour);
      const panel = this.#colour('panel');
      paint = { full: pixel(colour), light: pixel(colour, 0.62, panel), pale: pixel(colour, 0.4, panel) };
      this.#paints.set(master, paint);
    }
    return paint;
  }

  /**
   * @param {Bar[]} marked
   * @param {Row[]} rows
   * @param {Period} period
   * @param {number} scroll
   */
  #paintMarks(marked, rows, period, scroll) {
    const { context, em } = this;
    const shapes = new Map(Object.entries(MARKS).map(([state, { path, colour }]) => [state,
      { path: new Path2D(path), colour: this.#colour(colour), taken: new Set() }]));
    context.save();
    context.strokeStyle = this.#colour('panel');
    context.lineJoin = 'round';
    context.lineWidth = 3;
    const heights = new Map(rows.map(({ bars, top, bottom }) => [bars, (top + bottom) / 2 - scroll]));
    for (const bar of marked) {
      const shape = shapes.get(bar.kind.STATE);
      const y = bar.row && heights.get(bar.row);
      if (!shape || y === undefined || bar.end < period.from || bar.end > period.to) continue;
      const right = this.xOf(period, bar.end);
      const x = Math.max(this.left, right - 0.45 * em, (this.xOf(period, bar.start) + right) / 2);
      // Marks that would cover each other are drawn once.
      const cell = Math.round(y / (0.8 * em)) * this.canvas.width + Math.round(x / em);
      if (shape.taken.has(cell)) continue;
      shape.taken.add(cell);
      context.setTransform(em / 14, 0, 0, em / 14, x, y);
      context.fillStyle = shape.colour;
      context.stroke(shape.path);
      context.fill(shape.path);
    }
    context.restore();
  }

  /**
   * @param {string} text
   * @param {number} width
   */
  #shortened(text, width) {
    let kept = text;
    while (kept && this.context.measureText(kept === text ? kept : `…${kept}`).width > width) kept = kept.slice(1);
    // The names of workers mostly differ at their ends.
    return kept === text ? text : `…${kept}`;
  }

  /** @param {number} scroll */
  #paintNames(scroll) {
    const { context, em, style, rows } = this;
    context.textBaseline = 'middle';
    context.translate(0, -scroll);
    for (const { farm, top, bottom } of this.#farms) {
      context.fillStyle = this.#colour(farm.colour);
      context.fillRect(0, top, Math.round(0.3 * em), bottom - top);
      context.font = `700 ${1.1 * em}px ${style.fontFamily}`;
      context.fillText(farm.name, 0, top - 0.8 * em);
      const after = context.measureText(farm.name).width + 0.6 * em;
      context.fillStyle = this.#colour('muted');
      context.font = `${0.9 * em}px ${style.fontFamily}`;
      context.fillText(farm.remark, after, top - 0.75 * em);
    }
    // If the rows are too thin for all names, some are left out.
    const firstRows = new Set(this.#farms.map(({ farm }) => farm.tracks[0]));
    let taken = scroll;
    let top = 0;
    for (const [at, { track, top: rowTop, bottom }] of rows.entries()) {
      if (rows[at - 1]?.track !== track) top = rowTop;
      const y = Math.max((top + bottom) / 2, firstRows.has(track) ? top + em / 2 : 0);
      if (rows[at + 1]?.track === track || y < taken || y > scroll + this.canvas.height + em) continue;
      context.fillText(this.#shortened(track.name, this.left - 0.9 * em), 0.7 * em, y);
      taken = y + (bottom - top < 0.9 * em ? 2 : 0.9) * em;
    }
    context.resetTransform();
  }

  /**
   * @param {Period} period
   * @param {number} scroll
   * @param {Bar} bar
   */
  #frame(period, scroll, bar) {
    const { context } = this;
    const x = Math.max(this.left, this.xOf(period, bar.start));
    const right = Math.min(this.canvas.width, this.xOf(period, bar.runs ? period.now : bar.end));
    if (right < x) return;
    context.strokeStyle = this.#colour('text');
    context.lineWidth = 2 * devicePixelRatio;
    for (const { top, bottom } of this.rows.filter(row => row.track === bar.track && row.bars.includes(bar))) {
      context.strokeRect(x - 1, top - scroll - 1, right - x + 1, bottom - top + 1);
    }
  }

  /**
   * Round times in the period that leave room for their labels, and the milliseconds between them.
   * @param {Period} period
   */
  #ticks(period) {
    const least = (this.timeAt(period, this.left + 5.2 * this.em) - period.from) / 1000;
    // Fractions of a second make the labels longer.
    const seconds = SECONDS_OF_TICKS.find(seconds => seconds >= least * (seconds < 1 ? 1.4 : 1));
    const step = 1000 * (seconds ?? Math.ceil(least / 86400) * 86400);
    const midnight = new Date(ORIGIN + period.from).getTimezoneOffset() * 60000 - ORIGIN;
    const first = Math.ceil((period.from - midnight) / step) * step + midnight;
    return { step, times: Array.from({ length: Math.ceil((period.to - first) / step) }, (_, nth) => first + nth * step) };
  }

  /** @param {Period} period */
  #paintAxis(period) {
    const { context, em, axis, canvas } = this;
    const { step, times } = this.#ticks(period);
    context.clearRect(0, 0, canvas.width, axis);
    context.font = `${0.85 * em}px ${this.style.fontFamily}`;
    context.fillStyle = this.#colour('muted');
    for (const time of times) {
      const x = Math.round(this.xOf(period, time));
      const date = new Date(ORIGIN + time);
      const isDay = step >= 3600000 && (step >= 86400000 || date.getHours() === 0);
      const fraction = step < 1000 ? date.toISOString().slice(-5, step < 100 ? -1 : -3) : '';
      const label = isDay ? date.toLocaleDateString('en', { month: 'short', day: 'numeric' }) : clockAt(time) + fraction;
      const half = context.measureText(label).width / 2;
      if (x + half < canvas.width) context.fillText(label, x - half, 0.6 * em);
      context.fillRect(x, axis - Math.round(0.35 * em), 1, Math.round(0.35 * em));
    }
    context.fillStyle = this.#colour('line');
    context.fillRect(this.left, axis - 1, canvas.width, 1);
  }
}
