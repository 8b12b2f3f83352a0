// The jobs of all masters: finding the newest ones, and the panel that lists them.

import { changeJobs } from './actions.js';
import { list } from './api.js';
import { h } from './dom.js';
import { count } from './format.js';
import { sum } from './model.js';
import { ago, button, bytes, gather, masterName, panel, prose, span, state, stateWord, table } from './parts.js';
import { quote } from './shell.js';
import { addressOf } from './views.js';

/** @typedef {import('./parts.js').Fields} Fields */
/** @typedef {import('./parts.js').Visit} Visit */

/** The statuses on the wire behind each state that can be chosen. */
export const STATUSES = new Map(Object.entries({
  waiting: ['QUEUED', 'DELAYED'], running: ['RUNNING'], succeeded: ['OK'], failed: ['NOK', 'BURIED'], cancelled: ['CANCELLED'],
}));
const FIRST_ROWS = 25;
const MOST_ROWS = 200;

/** @param {Fields} job */
export const hasFailed = job => ['NOK', 'BURIED'].includes(job.STATUS);
/** @param {Fields} job */
export const isOpen = job => ['QUEUED', 'DELAYED', 'RUNNING'].includes(job.STATUS);
/**
 * Whether the master that lists a job has accepted it, and does not just keep its second copy.
 * @param {Fields} job
 */
export const isOriginal = job => job.JOB_ID.startsWith(job.master.id.slice(0, 8));

/**
 * A job with two copies is listed by two masters. This keeps the one that has come further, as `mutirao batch` does.
 * @param {Fields[]} jobs
 */
export function withoutCopies(jobs) {
  const progress = (/** @type {Fields} */ job) => [job.STATUS === 'OK', job.ATTEMPT, !isOpen(job), isOriginal(job)].map(Number);
  const ordered = jobs.slice().sort((a, b) => progress(a).map((step, index) => step - progress(b)[index]).find(Boolean) ?? 0);
  return [...new Map(ordered.map(job => [job.JOB_ID, job])).values()];
}

/**
 * A line of `mutirao each` with its input values in the places of the variables that carry them. It is only for reading.
 * @param {string} line
 */
function withValues(line) {
  /** @type {Map<string, string>} */
  const words = new Map();
  const rest = line.replace(/(_in\d+)=((?:'[^']*'|\\'|"[^"]*"|[^\s;'"\\])+); /gy, (_, name, word) => {
    words.set(name, word);
    return '';
  });
  return rest.replace(/"\$(_in\d+)"|\$\{(_in\d+)\}/g, (text, alone, quoted) =>
    words.get(alone) ?? words.get(quoted)?.replace(/^'|'$/g, '').replaceAll("'\\''", "'") ?? text);
}

/**
 * The command of a job as it would be typed, or else its method and parameters.
 * @param {Fields} job
 */
export function work({ SERVICE, METHOD, PARAMS }) {
  const words = SERVICE === 'shell' && Array.isArray(PARAMS?.command) ? PARAMS.command.map(String) : [];
  if (words.length === 3 && ['sh', 'bash'].includes(words[0]) && words[1] === '-c') return withValues(words[2]);
  if (words.length) return words.map(quote).join(' ');
  if (SERVICE === 'shell' && typeof PARAMS?.line === 'string') return PARAMS.line;
  return `${SERVICE}.${METHOD} ${PARAMS === undefined || PARAMS === null ? '' : JSON.stringify(PARAMS)}`;
}

/** @param {Fields} job */
export const batchLink = job => job.BATCH && h('a', { href: addressOf('batches', job.BATCH) }, job.BATCH);

/** @param {string} [owner] */
export const ownerLink = owner => owner && h('a', { key: owner, href: addressOf('jobs', '', { owner }) }, owner);

/** @param {Fields} job */
export function jobButton(job) {
  const verb = hasFailed(job) ? 'Retry' : isOpen(job) && 'Cancel';
  return verb && button(verb, job.JOB_ID, () => changeJobs(verb, [job]));
}

/**
 * A line for each direction in which files are being transferred.
 * @param {Fields[]} parts A job, or the parts of a batch.
 */
export function traffic(parts) {
  return ['FETCHING', 'DELIVERING'].map(field => {
    const flows = parts.flatMap(part => part[field] ?? []);
    const total = sum(flows, 'TOTAL_BYTES');
    return flows.length > 0 && h('p.muted', {}, `${field.toLowerCase()} ${total ? `${bytes(sum(flows, 'BYTES'))} of ${bytes(total)}` : 'files'}`);
  });
}

/**
 * The command, and below it why the job waits or has failed.
 * @param {Fields} job
 */
function summary(job) {
  const lastWords = hasFailed(job) && typeof job.RESULT?.STDERR === 'string' && job.RESULT.STDERR.trimEnd().split('\n').at(-1);
  const reason = hasFailed(job) && job.EXIT ? [`exit code ${job.EXIT}`, lastWords && `: ${lastWords}`] : job.REASON && prose(job.REASON);
  return [h('code.clipped', {}, work(job)), ...traffic([job]),
    job.STATUS !== 'RUNNING' && reason && h('p.clipped', { class: hasFailed(job) ? 'error' : 'muted' }, reason)];
}

/**
 * The newest jobs that match, one more than `rows` if there are more.
 * @param {Fields} filter Fields of RECORDS.
 * @param {(string | undefined)[]} statuses
 * @param {number} rows
 * @param {import('./parts.js').Master[]} [masters]
 */
async function newest(filter, statuses, rows, masters) {
  const { entries, notes } = await gather(async master => {
    const lists = statuses.map(STATUS => {
      const message = { TASK: 'RECORDS', ...filter, STATUS, NEWEST: Math.min(100, rows + 1) };
      return list(message, 'JOBS', 'JOB_ID', rows + 1, master);
    });
    return (await Promise.all(lists)).flat();
  }, masters);
  // The answers come at slightly different times, so ages within one second would change places with each round.
  const byAge = (/** @type {Fields} */ a, /** @type {Fields} */ b) => (a.master === b.master
    ? b.JOB_ID.localeCompare(a.JOB_ID, 'en', { numeric: true })
    : Math.trunc((a.AGE_MS - b.AGE_MS) / 1000) || a.master.name.localeCompare(b.master.name));
  return { jobs: withoutCopies(entries).sort(byAge), notes };
}

/**
 * The panel with the newest jobs. The address chooses their `state`, `service`, `queue` and `owner`, and the number of `rows`.
 * @param {Visit} visit
 * @param {unknown} empty What it says if there is no job at all.
 * @param {import('./parts.js').Master[]} [masters] Those that have jobs of the batch that the visit is about.
 */
export async function jobsPanel({ name, subject: batch, query }, empty, masters) {
  const asked = query.get('state')?.replace('done', 'succeeded') ?? '';
  const chosen = STATUSES.has(asked) ? asked : '';
  const service = query.get('service') || undefined;
  const queue = query.get('queue') || undefined;
  const owner = query.get('owner') || undefined;
  const rows = Math.min(MOST_ROWS, Math.max(FIRST_ROWS, Math.trunc(Number(query.get('rows'))) || 0));
  const filter = { BATCH: batch || undefined, SERVICE: service, QUEUE: queue, OWNER: owner };
  const { jobs, notes } = await newest(filter, STATUSES.get(chosen) ?? [undefined], rows, masters);
  const shown = jobs.slice(0, rows);
  const address = (/** @type {Record<string, string>} */ change) => addressOf(name, batch, { state: chosen, service, queue, owner, ...change });
  const choice = (/** @type {string} */ word) =>
    h('a', { key: word, href: address({ state: word }), 'aria-current': String(word === chosen) }, word || 'all');
  const scope = [owner && ` of ${owner}`, service && ` of the service ${service}`, queue && ` in the queue ${queue}`].filter(Boolean).join('');
  const retryAll = () => changeJobs('Retry', shown);
  /** @type {import('./parts.js').Column[]} */
  const batchColumn = batch ? [] : [['batch', batchLink, 'short']];
  /** @type {import('./parts.js').Column[]} */
  const ownerColumn = shown.some(job => job.OWNER) ? [['owner', job => ownerLink(job.OWNER), 'short']] : [];
  return panel('jobs', `Jobs${scope}`,
    [scope && h('a', { href: address({ service: '', queue: '', owner: '' }) }, 'Show all jobs'),
      !batch && chosen === 'failed' && shown.length > 1 && h('button', { name: 'Retry all', onclick: retryAll }, `Retry these ${shown.length}`),
      h('div.choices', { role: 'group', 'aria-label': 'State of the jobs' }, ['', ...STATUSES.keys()].map(choice))],
    notes,
    table(shown, job => job.JOB_ID, [
      ['job', job => h('a', { href: addressOf('jobs', job.JOB_ID) }, h('code', {}, job.JOB_ID)), 'tight'],
      ['state', job => state(stateWord(job.STATUS)), 'tight'],
      ['command', summary, 'wide'],
      ...batchColumn,
      ...ownerColumn,
      ['master', job => masterName(job.master), 'short'],
      ['worker', job => job.WORKER_NAME, 'short'],
      ['took', job => span(job.DURATION_MS), 'figure'],
      ['submitted', job => ago(job.AGE_MS), 'figure'],
      ['action', jobButton, 'tools'],
    ]) || (chosen || scope ? h('p.empty', {}, `There are no ${chosen} jobs${scope}.`) : empty),
    jobs.length > rows && h('p.muted', {}, `These are the newest ${count(rows, 'job')}. `, rows < MOST_ROWS
      ? h('a', { href: address({ rows: String(2 * rows) }) }, 'Show more')
      : [h('code', {}, 'mutirao job ls'), ' lists all.']));
}
