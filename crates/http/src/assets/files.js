// The panel with links to the files that a job has written.

import { isViewer } from './api.js';
import { viewAt } from './attention.js';
import { h } from './dom.js';
import { bytes, panel, table } from './parts.js';
import { isOpen } from './records.js';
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
