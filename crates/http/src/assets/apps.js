// The view of the apps that the group keeps running, and that of one app with its instances and logs.

import { readLogs, removeApp, scaleApp } from './actions.js';
import { ask, list } from './api.js';
import { h } from './dom.js';
import { number } from './format.js';
import { addAskingView, button, hint, panel, printed, prose, sentence, span, state, table, trail } from './parts.js';
import { addressOf } from './views.js';

/** @typedef {import('./parts.js').Fields} Fields */

const MOST_APPS = 1000;
const MOST_LINES = 500;
/** Enough for all that the leader keeps of one app. */
const MOST_PAGES = 60;
/** The word for each state of an instance, and its colour. */
const STATES = new Map(Object.entries({
  PENDING: ['waiting', 'warning'], STARTING: ['starting', 'running'], READY: ['ready', 'done'], BACKOFF: ['crashed', 'failed'],
  STOPPING: ['stopping', 'waiting'], STOPPED: ['stopped', 'waiting'], UNKNOWN: ['unknown', 'warning'],
}));

/** @param {Fields} app */
const ready = app => `${app.INSTANCES.filter((/** @type {Fields} */ it) => it.STATE === 'READY').length} of ${app.COPIES}`;
/** @param {Fields} instance */
const isFailing = instance => instance.STATE === 'BACKOFF' || (instance.FAILURES > 0 && instance.STATE !== 'READY');

/** @param {Fields} app */
function appState(app) {
  if (app.INSTANCES.some(isFailing)) return state('crashing', 'failed');
  if (app.UPDATING) return state('updating', 'running');
  if (app.SETTLED) return app.COPIES ? state('ready', 'done') : state('stopped', 'waiting');
  return state('not ready', 'warning');
}

/** @param {Fields} app */
function remarks({ NOTE, WARNING }) {
  return [NOTE && h('p.error', {}, prose(NOTE)), WARNING && h('p.muted', {}, prose(WARNING))];
}

/**
 * The workers of an app, and what is wrong with the first instance that is not ready.
 * @param {Fields} app
 */
function whereAndWhy(app) {
  /** @type {Fields[]} */
  const instances = app.INSTANCES;
  const troubled = instances.find(isFailing) ?? instances.find(it => it.STATE !== 'READY' && it.REASON);
  const workers = [...new Set(instances.flatMap(it => it.ON ?? []))];
  return [workers.length > 0 && h('p.clipped', {}, `on ${workers.join(', ')}`),
    troubled?.REASON && h('p', { class: isFailing(troubled) ? 'error' : 'muted' }, prose(troubled.REASON)), remarks(app)];
}

/** @param {Fields} app */
const scaleButton = app => button('Scale', app.NAME, () => scaleApp(app));

addAskingView('apps', async ({ subject }, memory) => {
  /** @type {Fields[]} */
  const apps = await list({ TASK: 'FLEET' }, 'SERVICES', 'NAME', MOST_APPS);
  if (subject) return [oneApp(subject, apps.find(app => app.NAME === subject)), await logs(subject, memory)];
  return panel('apps', 'Apps', h('p.muted', {}, 'Programs that the cluster keeps running'),
    table(apps, app => app.NAME, [
      ['app', app => h('a', { href: addressOf('apps', app.NAME) }, app.NAME), 'short'],
      ['state', appState, 'tight'],
      ['ready', ready, 'figure'],
      ['restarts', app => number(app.INSTANCES.reduce((/** @type {number} */ all, /** @type {Fields} */ it) => all + (it.RESTARTS ?? 0), 0)), 'figure'],
      ['workers', whereAndWhy, 'wide'],
      ['action', scaleButton, 'tools'],
    ]) || hint('No apps are running. To start one on workers with --allow-exec:', 'app run', "clock --instances 2 -- sh -c 'while sleep 1; do date; done'"));
});

/**
 * @param {string} name
 * @param {Fields} [app]
 */
function oneApp(name, app) {
  if (!app) return panel('app', trail('Apps', name), '', h('p.empty', {}, 'There is no app of this name.'));
  const instanceState = (/** @type {Fields} */ { STATE }) => {
    const [word, look] = STATES.get(STATE) ?? [STATE, 'waiting'];
    return state(word, look);
  };
  return panel('app', [...trail('Apps', name), ' ', appState(app)],
    [scaleButton(app), button('Remove', name, () => removeApp(name))],
    h('p', {}, `${ready(app)} instances are ready.`),
    remarks(app),
    table(app.INSTANCES, it => `${it.INDEX} ${it.FENCE}`, [
      ['instance', it => `${name}.${it.INDEX}`, 'short'],
      ['state', instanceState, 'tight'],
      ['worker', it => it.ON, 'short'],
      ['address', it => it.ADDRESS, 'short'],
      ['in this state', it => span(it.AGE_MS), 'figure'],
      ['restarts', it => number(it.RESTARTS ?? 0), 'figure'],
      ['revision', it => it.REVISION, 'figure'],
      ['reason', it => it.REASON && h('p', { class: isFailing(it) ? 'error' : 'muted' }, prose(it.REASON)), 'wide'],
    ]) || h('p.empty', {}, 'This app has no instances. Scale it to start some.'));
}

/**
 * Adds the new lines of an app to `memory.lines`.
 * @param {string} name
 * @param {Fields} memory
 */
async function fetchLines(name, memory) {
  for (let page = 0; page < MOST_PAGES; page += 1) {
    const { TERM, THROUGH, LINES, MORE } = await ask({ TASK: 'FLEET', LOGS: name, TERM: memory.TERM, THROUGH: memory.THROUGH });
    // A new leader begins with the oldest lines again.
    const earlier = TERM === memory.TERM ? memory.lines : [];
    Object.assign(memory, { TERM, THROUGH, lines: [...earlier, ...LINES].slice(-MOST_LINES) });
    if (!MORE) return;
  }
}

/**
 * @param {string} name
 * @param {Fields} memory
 */
async function logs(name, memory) {
  const error = await fetchLines(name, memory).catch(failure => failure);
  if (error?.code === 'NOT_FOUND') return undefined;
  /** @type {Fields[]} */
  const lines = memory.lines ?? [];
  const line = (/** @type {Fields} */ { SESSION, SEQ, INDEX, TEXT }) =>
    h('div', { key: JSON.stringify([SESSION, SEQ]) }, h('span.name', { class: `colour-${INDEX % 6}` }, `${name}.${INDEX} `), TEXT);
  return panel('logs', 'Logs', error?.code === 'FORBIDDEN'
    ? button('Use another token', `logs of ${name}`, () => readLogs(name))
    : h('p.muted', {}, `The last ${MOST_LINES} lines at most`),
  error && h('p.error', {}, sentence(error)),
  lines.length ? printed('Lines of the log', lines.map(line)) : !error && h('p.empty', {}, 'Its instances have printed nothing yet.'));
}
