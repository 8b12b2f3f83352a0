// The navigation. An address such as `#/jobs/ID` names a view and, optionally, one thing in it.
//
// A view NAME has an element `NAME-view` and a tab `NAME-tab` in dashboard.html, and a module that calls `addView`
// and that dashboard.js imports. Only the visible view is drawn, and only it asks the node for anything.
// What stands above every view, such as `#attention`, is drawn by `draw` in dashboard.js.

import { $ } from './dom.js';
import { cluster } from './model.js';

/**
 * @typedef {object} Visit The stay at one address.
 * @property {string} name The name of the view.
 * @property {string} subject What follows the name, decoded, such as the name of a batch. Empty if nothing does.
 * @property {URLSearchParams} query What follows the `?`.
 * @property {AbortSignal} signal Fires when the user leaves this address.
 */

/**
 * @typedef {object} View
 * @property {(visit: Visit) => void} [enter] Called once for each visit, when the view is visible and a state is known.
 * @property {(visit: Visit) => void} [draw] Called after `enter`, and for each state while the view is visible.
 * @property {() => boolean} [offered] Whether this server has the view. By default nodes have it, and supervisors do not.
 * @property {string} [within] The view whose tab and element this one shares.
 */

/** @type {Map<string, View>} */
const views = new Map();
/** @type {{ hash: string, visit: Visit, leaving: AbortController } | undefined} */
let current;

/**
 * @param {string} name
 * @param {View} view
 */
export function addView(name, view) {
  views.set(name, view);
}

/**
 * The address of a view, for `href`, such as `addressOf('jobs', '', { service: 'sleep', state: 'failed' })`.
 * Empty values of `query` are left out.
 * @param {string} name
 * @param {Record<string, string | null | undefined>} query
 */
export function addressOf(name, subject = '', query = {}) {
  const search = new URLSearchParams();
  for (const [key, value] of Object.entries(query)) {
    if (value) search.set(key, value);
  }
  return `#/${name}${subject && `/${encodeURIComponent(subject)}`}${search.size ? `?${search}` : ''}`;
}

/**
 * Calls `work` now, and again `pause` milliseconds after each call has ended, until the visit is over. It rests while
 * the browser's tab is hidden or the node is out of reach, and hurries after an action. `work` must not throw.
 * @param {Visit} visit
 * @param {number} pause
 * @param {() => Promise<unknown>} work
 */
export async function repeat({ signal }, pause, work) {
  while (!signal.aborted) {
    const round = new AbortController();
    const acted = new Promise(resolve => document.addEventListener('acted', resolve, { signal: round.signal }));
    if (!document.hidden && !document.body.classList.contains('lost')) await work();
    await Promise.race([acted, new Promise(resolve => setTimeout(resolve, pause))]);
    round.abort();
  }
}

/** @param {View | undefined} view */
function isOffered(view) {
  return Boolean(view && (view.offered ? view.offered() : 'viewer' in cluster && cluster.viewer));
}

/** @param {string} text */
function decode(text) {
  try {
    return decodeURIComponent(text);
  } catch {
    // Someone has typed a bare `%`.
    return text;
  }
}

/** Begins a visit to the address in the browser's bar. One that this server does not have shows the overview. */
function arrive() {
  const [, wanted = '', subject = '', query = ''] = /^#\/([^/?]*)\/?([^?]*)\??(.*)/.exec(location.hash) ?? [];
  const name = isOffered(views.get(wanted)) ? wanted : 'overview';
  const leaving = new AbortController();
  const visit = { name, subject: decode(subject), query: new URLSearchParams(query), signal: leaving.signal };
  const view = views.get(name);
  const place = view?.within ?? name;
  const isFirst = !current;
  current?.leaving.abort();
  current = { hash: location.hash, visit, leaving };
  for (const other of views.keys()) {
    $(`${other}-view`)?.toggleAttribute('hidden', other !== place);
    $(`${other}-tab`)?.setAttribute('aria-current', other === place ? 'page' : 'false');
  }
  view?.enter?.(visit);
  // The link that led here may be gone, and the keyboard would start again at the top of the page.
  if (!isFirst && !document.activeElement?.closest('nav, form')) $(`${place}-view`)?.focus({ preventScroll: true });
  return visit;
}

/** Draws the tabs and the view of the present address. */
export function drawView() {
  // Until the first state it is not known which views the server has.
  if (!cluster.now) return;
  for (const [name, view] of views) $(`${name}-tab`)?.toggleAttribute('hidden', !isOffered(view));
  const visit = current?.hash === location.hash ? current.visit : arrive();
  views.get(visit.name)?.draw?.(visit);
}

/** What the title of the browser's tab begins with, so that its history tells the views apart. */
export function viewTitle() {
  if (!current || current.visit.name === 'overview') return '';
  return `${current.visit.subject || $(`${current.visit.name}-tab`)?.textContent || current.visit.name} · `;
}
