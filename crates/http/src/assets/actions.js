// The actions, and the dialog that shows what an action will send, sends it and shows the outcome.

import { act, ask, isViewer, parse } from './api.js';
import { $, h, render } from './dom.js';
import { count, number } from './format.js';
import { cluster, sum } from './model.js';
import { prose, state, stateWord } from './parts.js';
import { command, netcat } from './shell.js';
import { addressOf } from './views.js';

const MAX_JOBS = 10000;
const PARALLEL = 3;
const CONTROLS = {
  Drain: { verb: 'member drain', worker: 'The worker finishes its jobs and gets no more.',
    master: 'The master refuses new jobs, finishes those that it has, and hands its workers and its leadership to the others.' },
  Resume: { verb: 'member resume', worker: 'The worker gets jobs again.', master: 'The master accepts jobs again, and its workers come back.' },
  Release: { verb: 'loan end', worker: 'The loan ends. A lent worker returns to its own master. Jobs on lent slots are stopped after the grace period.' },
};
// Waiting jobs are cancelled first, so that none of them starts in a slot that has just become free.
const CHANGES = {
  Retry: { TASK: 'KICK', statuses: ['NOK', 'BURIED'], done: 'Retried', help: 'A failed job is requeued, with the files that were sent before. After an edit, run its command with --update instead.' },
  Cancel: { TASK: 'CANCEL', statuses: ['DELAYED', 'QUEUED', 'RUNNING'], done: 'Cancelled', help: 'A running job is stopped. Only a retry with --cancelled runs it again.' },
};

const field = (label, attributes) => h('label', {}, label, h('input', { required: true, spellcheck: 'false', ...attributes }));

export function submitJobs(preferred = cluster.viewer) {
  const masters = cluster.masters.filter(master => master.takesActions || master === preferred);
  const saturate = ({ target: { form } }) => {
    const master = masters[form.elements.master.value];
    // With jobs of one second, this keeps the queue above the capacity for more than ten seconds.
    form.elements.times.value = Math.min(MAX_JOBS, (master.capacity ?? 100) + 50 + 10 * (sum(master.own, 'slots') ?? 0));
    form.oninput();
  };
  const help = ['A master with more jobs than free slots borrows from the others. ',
    h('button.link', { type: 'button', name: 'saturate', onclick: saturate }, 'Use enough jobs to trigger borrowing')];
  open('Submit jobs', help, form => {
    const message = { TASK: 'SUBMIT', SERVICE: form.service.value.trim(), PARAMS: parse(form.params.value) };
    const words = ['submit', message.SERVICE, JSON.stringify(message.PARAMS)];
    const master = masters[form.master.value];
    const times = form.times.valueAsNumber;
    const summary = times > 1 && (sent => `${master.name} accepted ${number(sent)} of ${count(times, 'job')}.`);
    return { master, message, words, times, summary };
  }, [
    h('label', {}, 'Master', h('select', { name: 'master' },
      masters.map((master, value) => h('option', { value, selected: master === preferred }, master.name)))),
    field('Jobs', { name: 'times', type: 'number', min: 1, max: MAX_JOBS, value: 1 }),
    field('Service', { name: 'service', value: 'sleep.run' }),
    field('Parameters (JSON)', { name: 'params', value: '{"ms":1000}' }),
  ]);
}

/** Drains or resumes a worker or a master, or ends the loan of a worker. */
export function control(verb, member) {
  const message = { TASK: 'CONTROL', ACTION: verb.toUpperCase(), WORKER_UUID: member.id };
  open(`${verb} ${member.name}`, CONTROLS[verb][member.at ? 'worker' : 'master'],
    () => ({ master: member.at ?? cluster.viewer, message, words: [CONTROLS[verb].verb, member.id] }));
}

export function lead(master) {
  const message = { TASK: 'MEMBERS', ACTION: 'LEAD', SERVER_ID: master.id };
  open(`Make ${master.name} the leader`, 'The leader hands over to this member of its group.',
    () => ({ master: cluster.viewer, message, words: ['member lead', master.id] }));
}

function change(verb, { JOB_ID, master }) {
  return { master, message: { TASK: CHANGES[verb].TASK, JOB_ID }, words: [`job ${verb.toLowerCase()}`, JOB_ID] };
}

const changed = verb => sent => `${CHANGES[verb].done} ${count(sent, 'job')}.`;

/** Retries or cancels these jobs, each of which has its `master`. */
export function changeJobs(verb, jobs) {
  const lines = jobs.map(job => change(verb, job));
  if (jobs.length === 1) open(`${verb} ${jobs[0].JOB_ID}`, CHANGES[verb].help, () => lines[0]);
  else open(`${verb} ${count(jobs.length, 'job')}`, CHANGES[verb].help, () => ({ lines, steps: lines.values(), summary: changed(verb) }));
}

/** Retries all failed jobs of a batch, or cancels all that have not ended. */
export function changeBatch(verb, batch) {
  const { NAME, masters, failed, waiting, running } = batch;
  async function* steps() {
    for (const master of masters) {
      for (const STATUS of CHANGES[verb].statuses) {
        let page = { JOBS: [], MORE: true };
        while (page.MORE) {
          page = await ask({ TASK: 'RECORDS', BATCH: NAME, STATUS, AFTER: page.JOBS.at(-1)?.JOB_ID }, master);
          yield* page.JOBS.map(({ JOB_ID }) => change(verb, { JOB_ID, master }));
          page.MORE &&= page.JOBS.length > 0;
        }
      }
    }
  }
  const example = { ...change(verb, { JOB_ID: 'ID', master: masters[0] }), note: 'once for each job, with its ID' };
  const title = verb === 'Retry' ? `Retry ${count(failed, 'failed job')} of ${NAME}` : `Cancel ${count(waiting + running, 'job')} of ${NAME}`;
  open(title, `${CHANGES[verb].help} The page sends one request for each job, so for thousands the command is faster.`,
    () => ({ ...example, words: [`batch ${verb.toLowerCase()}`, NAME], steps: steps(), summary: changed(verb) }));
}

/** The limit of a paused queue is left empty, so that sending resumes it. */
export function setQueue(queue) {
  const { NAME, WEIGHT, LIMIT } = queue;
  const help = 'Queues share the workers by their weights. The limit is how many jobs run at a time at each master; 0 pauses the queue.';
  open(`${LIMIT === 0 ? 'Resume' : 'Set'} the queue ${NAME}`, help, ({ weight, limit }) => {
    const share = { WEIGHT: weight.valueAsNumber || 1, LIMIT: limit.value ? limit.valueAsNumber : undefined };
    const isDefault = share.WEIGHT === 1 && share.LIMIT === undefined;
    const message = { TASK: 'PUBLISH', KEY: `mutirao.queue:${NAME}`, ...(isDefault ? { DELETE: true } : { VALUE: JSON.stringify(share) }) };
    return { master: cluster.viewer, message, words: [`queue set --weight ${share.WEIGHT} --limit ${share.LIMIT ?? 'none'}`, NAME] };
  }, [
    field('Weight', { name: 'weight', type: 'number', min: 1, max: 100, value: WEIGHT }),
    field('Limit', { name: 'limit', type: 'number', min: 0, required: false, placeholder: 'none', value: LIMIT || undefined }),
  ]);
}

export function scaleApp(app) {
  const { NAME, COPIES } = app;
  open(`Scale ${NAME}`, 'Instances are started or stopped until the app has this many.', ({ instances }) => {
    const message = { TASK: 'FLEET', ACTION: 'SCALE', NAME, COPIES: instances.valueAsNumber };
    return { master: cluster.viewer, message, words: ['app scale', NAME, instances.value] };
  }, [field('Instances', { name: 'instances', type: 'number', min: 0, max: 100, value: COPIES })]);
}

export function removeApp(NAME) {
  open(`Remove ${NAME}`, 'All instances are stopped, and the app is removed. To keep it, scale it to 0 instead.',
    () => ({ master: cluster.viewer, message: { TASK: 'FLEET', ACTION: 'STOP', NAME }, words: ['app rm', NAME] }));
}

/** Lets the user give a token that may read logs. The view then uses it. */
export function readLogs(name) {
  open(`Read the logs of ${name}`, 'This needs a token that may run commands.',
    () => ({ master: cluster.viewer, message: { TASK: 'FLEET', LOGS: name }, words: ['app logs', name] }));
}

export function setValue(entry) {
  const { KEY, VALUE, TTL_MS } = entry;
  open(VALUE === undefined ? 'New value' : `Change ${KEY}`, 'All masters get the value. It replaces any other with this key.', ({ key, text, ttl }) => {
    const seconds = ttl.valueAsNumber || undefined;
    const message = { TASK: 'PUBLISH', KEY: key.value, VALUE: text.value, TTL_MS: seconds && 1000 * seconds };
    // For the command, one `@` would begin the name of a file.
    return { master: cluster.viewer, message, words: [`value set${seconds ? ` --ttl ${seconds}` : ''}`, key.value, text.value.replace(/^@/, '@@')] };
  }, [
    field('Key', { name: 'key', value: KEY }),
    field('Expires after (seconds)', { name: 'ttl', type: 'number', min: 1, required: false, placeholder: 'never', value: TTL_MS && Math.ceil(TTL_MS / 1000) }),
    h('label.whole', {}, 'Value', h('textarea', { name: 'text', rows: 3, spellcheck: 'false' }, VALUE)),
  ]);
}

export function removeValue(KEY) {
  open(`Remove ${KEY}`, 'The value is deleted on all masters.',
    () => ({ master: cluster.viewer, message: { TASK: 'PUBLISH', KEY, DELETE: true }, words: ['value rm', KEY] }));
}

/** A job with its reason and its result. */
function describeJob(job) {
  const worker = job.WORKER_UUID && (cluster.workers.find(({ id }) => id === job.WORKER_UUID)?.name ?? job.WORKER_UUID);
  const link = { href: addressOf('jobs', job.JOB_ID), onclick: () => $('action').close() };
  return h('div.job', {},
    h('p', {}, state(stateWord(job.STATUS)), ' ', h('a', link, h('code', {}, job.JOB_ID)), worker && ` on ${worker}`),
    job.REASON && h('p', {}, prose(job.REASON)),
    job.RESULT !== undefined && !job.RESULT?.EXIT && h('pre', {}, typeof job.RESULT === 'string' ? job.RESULT : JSON.stringify(job.RESULT)));
}

// The request whose outcome the dialog shows. Earlier ones finish unseen.
let current;

/**
 * `build` turns the elements of the form into a request: `master`, `message`, the `words` of the command, and `times`.
 * One with several messages has an iterator of such requests in `steps`, the `lines` to show for them, and a `summary`.
 */
function open(title, help, build, fields = []) {
  const form = $('action-form');
  current = undefined;
  render($('action-title'), title);
  render($('action-help'), help);
  $('action-fields').replaceChildren();
  render($('action-fields'), fields);
  render($('outcome'));
  $('token-field').hidden = !cluster.protected;
  form.oninput = () => {
    let request, problem = '';
    try {
      request = build(form.elements);
    } catch (error) {
      problem = `The parameters are not JSON: ${error.message}`;
    }
    form.elements.params?.setCustomValidity(problem);
    const lines = write => (request.lines ?? [request]).map(write).join('\n');
    render($('netcat'), problem || lines(netcat));
    render($('command'), problem ? '–' : lines(command));
  };
  form.onsubmit = event => {
    event.preventDefault();
    if (!current?.sending) carryOut(build(form.elements));
  };
  form.oninput();
  $('action').showModal();
  $('send').focus();
}

async function carryOut(request) {
  const isShown = () => current === request && $('action').open;
  const show = (...parts) => isShown() && render($('outcome'), parts);
  current = request;
  show(h('p', {}, 'Sending…'));
  request.sending = true;
  const { first, sent, failure } = await send(request, soFar => request.steps && show(h('p', {}, `Sending… ${number(soFar)}`)));
  request.sending = false;
  document.dispatchEvent(new Event('acted'));
  const summary = request.summary && h('p', {}, request.summary(sent), !failure && !request.steps && ' The first one:');
  if (failure || request.steps) return show(summary, failure && describeFailure(failure));
  if (!first.JOB_ID) return show(h('p', {}, state('OK', 'done'), ' ', prose(first.DETAIL ?? '')));
  try {
    let job = first;
    while (isShown()) {
      show(summary, describeJob(job));
      if (!CHANGES.Cancel.statuses.includes(job.STATUS)) break;
      // Waiting at the node would occupy one of the six connections that all tabs share.
      await new Promise(resolve => setTimeout(resolve, 700));
      if (!document.hidden) job = await ask({ TASK: 'RESULT', JOB_ID: job.JOB_ID }, request.master);
    }
  } catch (error) {
    show(summary, h('p.error', {}, error.message));
  }
}

function describeFailure({ message, code, master }) {
  const isPassedOn = code === 'FORBIDDEN' && master?.address && !isViewer(master);
  return h('p.error', {}, prose(message),
    isPassedOn && ['. ', h('a', { href: `${location.protocol}//${master.address}/${location.hash}` }, `Open this view at ${master.name}`)]);
}

/** Sends the messages of a request until one is refused, and tells `progress` how many have been accepted. */
async function send(request, progress) {
  const steps = request.steps ?? Array(request.times ?? 1).fill(request).values();
  const outcome = { sent: 0 };
  async function sendOne({ master, message }) {
    try {
      const answer = await act(message, master);
      outcome.first ??= answer;
      progress(++outcome.sent);
    } catch (error) {
      // One of many jobs may have changed since it was listed.
      if (!request.steps || !['WRONG_STATE', 'NOT_FOUND'].includes(error.code)) throw Object.assign(error, { master });
    }
  }
  async function sendMany() {
    for await (const step of steps) {
      if (outcome.failure) break;
      await sendOne(step);
    }
  }
  await Promise.all(Array.from({ length: PARALLEL }, () => sendMany().catch(error => { outcome.failure ??= error; })));
  return outcome;
}
