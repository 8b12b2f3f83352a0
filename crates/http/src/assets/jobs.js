// The dialog that lists jobs with the reasons why they wait or have failed.

import { describeJob, retry } from './actions.js';
import { ask } from './api.js';
import { $, h, render } from './dom.js';
import { clock } from './format.js';
import { cluster } from './model.js';

const STATUSES = { waiting: ['QUEUED', 'DELAYED'], running: ['RUNNING'], failed: ['NOK', 'BURIED'] };
const PAGE = 10;
let lists = [];

/** Shows the jobs behind one number of the queue. */
export function listJobs(service, column, masters) {
  lists = masters.flatMap(master => STATUSES[column].map(status => ({ master, service, status, jobs: [] })));
  render($('jobs-title'), `${service}: ${column} jobs, as of ${clock(cluster.now)}`);
  lists.forEach(extend);
  draw();
  $('jobs').showModal();
}

async function extend(list) {
  if (list.loading) return;
  list.loading = true;
  try {
    const message = { TASK: 'JOBS', SERVICE: list.service, STATUS: list.status, AFTER: list.jobs.at(-1)?.JOB_ID };
    const { JOBS = [], MORE } = await ask(message, list.master);
    list.jobs.push(...JOBS.slice(0, PAGE));
    [list.more, list.error] = [MORE || JOBS.length > PAGE, undefined];
  } catch (error) {
    list.error = error.message;
  }
  list.loading = false;
  draw();
}

function draw() {
  const filled = lists.filter(list => list.jobs.length || list.error);
  render($('job-list'), filled.map(section),
    lists.some(list => list.loading) ? h('p.empty', {}, 'Asking…') : !filled.length && h('p.empty', {}, 'There are no such jobs any more.'));
}

function section(list) {
  const again = id => { $('jobs').close(); retry(id, list.master); };
  return h('div', { key: `${list.master.key} ${list.status}` },
    h('h3', {}, `At ${list.master.name}`),
    h('ul', {}, list.jobs.map(job => h('li', {}, describeJob(job), STATUSES.failed.includes(job.STATUS)
      && h('button', { 'aria-label': `Retry ${job.JOB_ID}`, onclick: () => again(job.JOB_ID) }, 'Retry')))),
    list.error && h('p.error', {}, list.error),
    list.more && h('button', { onclick: () => extend(list) }, 'More'));
}
