// The view of the shared values, and that of one value.

import { removeValue, setValue } from './actions.js';
import { ask, list } from './api.js';
import { $, h } from './dom.js';
import { addAskingView, button, bytes, facts, hint, panel, printed, span, table, trail } from './parts.js';
import { addressOf } from './views.js';

/** @typedef {import('./parts.js').Fields} Fields */

const ROWS = 50;
/** The list shows the content of values up to this size, in bytes. */
const SHORT = 1024;
/** The cluster keeps its own values and leases under this prefix. They have views of their own. */
const OWN = 'mutirao.';

/**
 * The entries of KEYS with the first piece of their values. Only those are read that have changed during the visit.
 * @param {Fields[]} entries
 * @param {Fields} memory
 * @returns {Promise<Fields[]>}
 */
export async function withValues(entries, memory) {
  /** @type {Map<string, Fields>} */
  const known = memory.values ?? new Map();
  const read = await Promise.all(entries.map(async entry => {
    if (known.get(entry.KEY)?.VERSION === entry.VERSION) return { ...known.get(entry.KEY), ...entry };
    // It may have been removed since it was listed.
    return ask({ TASK: 'READ', KEY: entry.KEY }).catch(error => (error.code === 'NOT_FOUND' ? entry : Promise.reject(error)));
  }));
  memory.values = new Map(read.map(entry => [entry.KEY, entry]));
  return read;
}

/** @param {Fields} entry */
function valueButtons(entry) {
  const isWholeText = entry.VALUE !== undefined && entry.NEXT === undefined;
  return [isWholeText && button('Change', entry.KEY, () => setValue(entry)), button('Remove', entry.KEY, () => removeValue(entry.KEY))];
}

/**
 * Like `list`, for keys or leases, but without those of the cluster itself, unless the message asks for them.
 * @param {Fields} message
 * @param {string} field
 * @param {string} cursor
 * @param {number} most
 * @returns {Promise<Fields[]>}
 */
export async function listOfUsers(message, field, cursor, most) {
  /** @type {Fields[]} */
  const entries = await list(message, field, cursor, most);
  const firstOwn = entries.findIndex(entry => entry[cursor].startsWith(OWN));
  if (firstOwn < 0 || message.PREFIX?.startsWith(OWN)) return entries;
  return [...entries.slice(0, firstOwn), ...await list({ ...message, AFTER: `${OWN}\u{10ffff}` }, field, cursor, most - firstOwn)];
}

addAskingView('values', async ({ subject, query }, memory) => {
  if (subject) return oneValue(subject, memory);
  const prefix = query.get('prefix') ?? '';
  // The field stays from one visit to the next, so it must follow the back button.
  const field = $('prefix');
  if (field instanceof HTMLInputElement && !memory.values) field.value = prefix;
  const found = await listOfUsers({ TASK: 'KEYS', PREFIX: prefix, AFTER: query.get('after') || undefined }, 'KEYS', 'KEY', ROWS + 1);
  const shown = found.slice(0, ROWS);
  const read = await withValues(shown.filter(entry => entry.SIZE <= SHORT), memory);
  const onsubmit = (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    location.hash = addressOf('values', '', { prefix: String(new FormData(/** @type {HTMLFormElement} */ (event.target)).get('prefix')) });
  };
  const search = h('form', { role: 'search', onsubmit },
    h('input', { id: 'prefix', name: 'prefix', type: 'search', value: prefix, placeholder: 'Keys that begin with…', 'aria-label': 'Keys that begin with' }));
  const content = (/** @type {Fields} */ { VALUE, SIZE }) =>
    (VALUE === undefined ? h('span.muted', {}, SIZE > SHORT ? 'too long for this list' : 'not text') : h('code.clipped', {}, VALUE));
  const isNarrowed = prefix || query.has('after');
  return panel('values', 'Values', [search, h('button', { name: 'New', onclick: () => setValue({ KEY: prefix }) }, 'New value')],
    table(shown.map(entry => read.find(({ KEY }) => KEY === entry.KEY) ?? entry), entry => entry.KEY, [
      ['key', entry => h('a', { href: addressOf('values', entry.KEY) }, entry.KEY), 'short'],
      ['value', content, 'wide'],
      ['size', entry => bytes(entry.SIZE), 'figure'],
      ['expires in', entry => span(entry.TTL_MS), 'figure'],
      ['actions', valueButtons, 'tools'],
    ]) || (isNarrowed ? h('p.empty', {}, 'There is no such key.') : hint('All masters share these values. To set the first one:', 'value set', 'app/colour green')),
    found.length > ROWS && h('p', {}, h('a', { href: addressOf('values', '', { prefix, after: shown[ROWS - 1].KEY }) }, 'Next page')));
});

/**
 * @param {string} key
 * @param {Fields} memory
 */
async function oneValue(key, memory) {
  /** @type {Fields[]} */
  const found = await list({ TASK: 'KEYS', PREFIX: key }, 'KEYS', 'KEY', 1);
  const [entry] = await withValues(found.filter(({ KEY }) => KEY === key), memory);
  if (!entry) return panel('value', trail('Values', key), '', h('p.empty', {}, 'There is no value with this key.'));
  const download = h('a', { href: `/values/${encodeURIComponent(key)}`, download: key }, 'Download');
  return panel('value', trail('Values', key), [download, valueButtons(entry)],
    entry.VALUE === undefined ? h('p.empty', {}, 'This value is not text.') : printed('Content', entry.VALUE),
    entry.VALUE !== undefined && entry.NEXT && h('p.muted', {}, `These are the first ${bytes(entry.NEXT)}.`),
    facts({ size: bytes(entry.SIZE), expires: entry.TTL_MS === undefined ? 'never' : `in ${span(entry.TTL_MS)}`, version: entry.VERSION }));
}
