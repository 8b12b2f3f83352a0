// The view of the jobs of the whole cluster, and that of one job.

import { ask } from './api.js';
import { batchesPanel, queuesPanel } from './batches.js';
import { h } from './dom.js';
import { filesPanel, inputsPanel } from './files.js';
import { number } from './format.js';
import { guestsPanel } from './guests.js';
import { addAskingView, ago, bytes, facts, gather, hint, masterName, panel, printed, prose, span, state, stateWord, trail } from './parts.js';
import { batchLink, hasFailed, isOpen, jobButton, jobsPanel, ownerLink, withoutCopies, work } from './records.js';
import { commandLine, quote } from './shell.js';

/** @typedef {import('./parts.js').Fields} Fields */

addAskingView('jobs', async (visit, memory) => {
  if (visit.subject) return oneJob(visit.subject, memory);
  const jobs = jobsPanel(visit, hint('No master has a job. Click “Submit jobs”, or run:', 'submit', "sleep.run '{\"ms\":1000}'"));
  if (visit.query.has('service') || visit.query.has('queue')) return jobs;
  const [batches, queues, guests] = await Promise.all([batchesPanel(visit), queuesPanel(), guestsPanel('guest-jobs')]);
  return [h('div.beside', { key: 'groups' }, batches, queues), guests, await jobs];
});

/**
 * The record of a job with its whole result or its output so far, or nothing.
 * @param {string} JOB_ID
 * @param {import('./parts.js').Master} master
 */
async function recordAt(JOB_ID, master) {
  /** @type {Fields[]} */
  const jobs = (await ask({ TASK: 'RECORDS', JOB_ID, OUTPUT: true }, master)).JOBS;
  if (!jobs[0]?.RESULT_OMITTED) return jobs;
  return ask({ TASK: 'RESULT', JOB_ID }, master).then(answer => [{ ...jobs[0], ...answer }], () => jobs);
}

/**
 * @param {string} id
 * @param {Fields} memory
 */
async function oneJob(id, memory) {
  const { entries, notes } = await gather(master => recordAt(id, master));
  const [job] = withoutCopies(entries);
  if (!job) {
    return panel('job', trail('Jobs', id), '', notes,
      h('p.empty', {}, 'This job was not found. Finished jobs are kept for a limited time; the ', h('a', { href: '#/history' }, 'history'), ' may have it.'));
  }
  return [
    panel('job', [...trail('Jobs', id), ' ', state(stateWord(job.STATUS))], jobButton(job),
      job.SERVICE && printed('Command', work(job)),
      job.REASON && h('p', { class: hasFailed(job) && 'error' }, prose(job.REASON)),
      facts({
        batch: batchLink(job), queue: job.QUEUE, master: masterName(job.master), worker: job.WORKER_NAME, owner: ownerLink(job.OWNER),
        submitted: ago(job.AGE_MS), started: ago(job.STARTED_MS), took: span(job.DURATION_MS), attempt: job.ATTEMPT || '',
        'exit code': job.EXIT, 'CPU time': span(job.CPU_MS), 'peak memory': job.PEAK_MEMORY && `at least ${bytes(job.PEAK_MEMORY)}`, key: job.KEY,
      }),
      job.PAST && h('p.muted', {}, prose(job.PAST))),
    await inputsPanel(job, memory),
    await filesPanel(job, memory),
    panel('output', isOpen(job) ? 'Output so far' : 'Output', '', output(job)),
  ];
}

/** @param {Fields} job */
function output(job) {
  const { RESULT } = job;
  const command = h('code', {}, `${commandLine('job show', job.master)} ${quote(job.JOB_ID)} --follow`);
  if (isOpen(job) && RESULT === undefined) return h('div.hint', {}, h('p', {}, 'There is no output to show yet. To follow it in a terminal:'), command);
  if (RESULT === undefined) {
    const isHidden = job.SERVICE && job.PARAMS === undefined;
    return h('p.empty', {}, isHidden ? `There is no result, or you need a token for ${job.SERVICE}.${job.METHOD}.` : 'There is no result.');
  }
  if (typeof RESULT?.STDOUT !== 'string') return printed('Result', typeof RESULT === 'string' ? RESULT : JSON.stringify(RESULT, null, 2));
  const streams = [['STDOUT', 'Standard output'], ['STDERR', 'Standard error']].filter(([field]) => RESULT[field]);
  if (!streams.length) return h('p.empty', {}, 'The command has printed nothing.');
  return streams.flatMap(([field, label]) => [
    h('h3.muted', {}, label, RESULT[`${field}_LEFT_OUT`] > 0 && `, without its first ${number(RESULT[`${field}_LEFT_OUT`])} bytes`),
    printed(label, String(RESULT[field])),
  ]);
}
