// The panels with the inputs of a job, and with links to the files that it has written.

import { isViewer } from './api.js';
import { viewAt } from './attention.js';
import { h } from './dom.js';
import { bytes, facts, panel, printed, table } from './parts.js';
import { isOpen, work } from './records.js';
import { commandLine, quote } from './shell.js';

/** @typedef {import('./parts.js').Fields} Fields */

const ARCHIVE = /^\.mutirao-(.*\.tar)$/;

/**
 * Whether a job may have written files. Only some results tell.
 * @param {Fields} job
 */
export function mayHaveFiles(job) {
  if (isOpen(job) || !job.ATTEMPT) return false;
  if (job.RESULT?.STDOUT_LEFT_OUT || job.RESULT?.STDERR_LEFT_OUT) return true;
  return Boolean(job.RESULT?.['mutirao.files']?.COUNT ?? (job.PARAMS !== undefined && !job.PARAMS?.dir));
}

/** @param {Fields} job */
async function links(job) {
  // A master serves its files only to its own pages.
  if (!isViewer(job.master)) return h('p', {}, h('a', { href: viewAt(job.master) }, `Open this job at ${job.master.name}`), ' for any files that it has written.');
  const folder = `${location.origin}/results/${encodeURIComponent(job.JOB_ID)}`;
  const response = await fetch(folder);
  if (response.status === 404) return false;
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.detail);
  const link = (/** @type {Fields} */ { name }) => {
    const download = name.replace(ARCHIVE, 'directories-$1');
    return h('a', { href: `${folder}/${encodeURIComponent(name)}`, download }, h('bdi', {}, download));
  };
  const files = Object.entries(answer.files).map(([name, size]) => ({ name, size }));
  return table(files, file => file.name, [['file', link, 'grows'], ['size', file => bytes(file.size), 'figure']]);
}

/**
 * @param {Fields} job
 * @param {Fields} memory Keeps the list of each attempt, which never changes.
 */
export async function filesPanel(job, memory) {
  if (!mayHaveFiles(job)) return false;
  const key = `files ${job.ATTEMPT}`;
  let problem;
  memory[key] ??= await links(job).catch(error => { problem = h('p.error', {}, `The files cannot be listed: ${error.message}`); });
  return (problem || memory[key]) && panel('files', 'Files', '', problem, h('div.scrolls', {}, memory[key]),
    h('p.muted', {}, 'To save all: ', h('code', {}, `${commandLine('job show', job.master)} ${quote(job.JOB_ID)} --output-dir out`)));
}

/** @param {Fields} job */
async function inputFiles(job) {
  if (!isViewer(job.master)) return h('p', {}, h('a', { href: viewAt(job.master) }, `Open this job at ${job.master.name}`), ' for any files that it was given.');
  const response = await fetch(`${location.origin}/inputs/${encodeURIComponent(job.JOB_ID)}`);
  if (response.status === 404) return false;
  const answer = await response.json();
  if (!response.ok) throw new Error(answer.detail);
  const files = Object.entries(answer.files).map(([name, size]) => ({ name, size }));
  return files.length > 0 && h('div.scrolls', {},
    table(files, file => file.name, [['file', file => h('bdi', {}, file.name), 'grows'], ['size', file => bytes(file.size), 'figure']]),
    answer.count > files.length && h('p.muted', {}, `These are the first ${files.length} of ${answer.count} files.`));
}

/**
 * The values, predecessors, setup and files with which a job starts.
 * @param {Fields} job
 * @param {Fields} memory Keeps the list of each attempt.
 */
export async function inputsPanel(job, memory) {
  if (job.PARAMS === undefined && job.RESULT === undefined) return false;
  const key = `inputs ${job.ATTEMPT}`;
  let problem;
  memory[key] ??= await inputFiles(job).catch(error => { problem = h('p.error', {}, `The files cannot be listed: ${error.message}`); });
  const values = Object.entries(job.ROW?.INPUTS ?? {})
    .map(([name, value]) => [name.replace(/^\d+$/, '{$&}'), typeof value === 'string' ? value : JSON.stringify(value)]);
  if (job.AFTER) values.push(['outputs of', job.AFTER.join(', ')]);
  const setup = job.SERVICE === 'shell' && job.PARAMS?.setup;
  const parts = [values.length > 0 && facts(Object.fromEntries(values)), problem, memory[key],
    ...(setup ? [h('h3.muted', {}, 'Setup'), printed('Setup', work({ ...job, PARAMS: setup }))] : [])];
  return parts.some(Boolean) && panel('inputs', 'Inputs', '', ...parts);
}
