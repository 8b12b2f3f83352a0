// The actions, and the dialog that shows what an action will send, sends it and shows the outcome.

import { ask, parse } from './api.js';
import { $, h, render } from './dom.js';
import { count, duration, number, tag } from './format.js';
import { cluster, sum } from './model.js';
import { command, netcat } from './shell.js';

const MAX_JOBS = 10000;
const PARALLEL = 3;
const CONTROLS = {
  Drain: 'The worker finishes its jobs and gets no more.',
  Resume: 'The worker gets jobs again.',
  Release: 'The loan ends. A lent worker goes home. Jobs on lent slots are stopped after the grace time.',
};

export function submitJobs(preferred = cluster.viewer) {
  const masters = cluster.masters.filter(master => master.takesActions || master === preferred);
  // With jobs of one second, this keeps the queue above the capacity for more than ten seconds.
  const enough = master => Math.min(MAX_JOBS, (master.capacity ?? 100) + 50 + 10 * (sum(master.own, 'slots') ?? 0));
  const field = (label, attributes) => h('label', {}, label, h('input', { required: true, spellcheck: 'false', ...attributes }));
  const onchange = ({ target }) => {
    target.form.elements.times.defaultValue = enough(masters[target.value]);
    target.form.oninput();
  };
  open('Submit jobs', 'With more jobs than its capacity, a master becomes saturated and borrows workers.', form => {
    const message = { TASK: 'SUBMIT', SERVICE: form.service.value.trim(), PARAMS: parse(form.params.value) };
    const words = ['submit', message.SERVICE, JSON.stringify(message.PARAMS)];
    return { master: masters[form.master.value], message, words, times: form.times.valueAsNumber };
  }, [
    h('label', {}, 'Master', h('select', { name: 'master', onchange },
      masters.map((master, value) => h('option', { value, selected: master === preferred }, master.name)))),
    field('Jobs', { name: 'times', type: 'number', min: 1, max: MAX_JOBS, value: enough(preferred) }),
    field('Service', { name: 'service', value: 'sleep.run' }),
    field('Parameters (JSON)', { name: 'params', value: '{"ms":1000}' }),
  ]);
}

export function control(verb, worker) {
  const message = { TASK: 'CONTROL', ACTION: verb.toUpperCase(), WORKER_UUID: worker.id };
  open(`${verb} ${worker.name}`, CONTROLS[verb], () => ({ master: worker.at, message, words: [verb.toLowerCase(), worker.id] }));
}

export function lead(master) {
  const message = { TASK: 'MEMBERS', ACTION: 'LEAD', SERVER_ID: master.id };
  open(`Make ${master.name} the leader`, 'The leader hands over to this member of its group.',
    () => ({ master: cluster.viewer, message, words: ['lead', master.id] }));
}

export function retry(id, master) {
  open(`Retry ${id}`, 'The job is queued again, with all its attempts.',
    () => ({ master, message: { TASK: 'KICK', JOB_ID: id }, words: ['kick', id] }));
}

/** A job with its reason and its result. */
export function describeJob(job) {
  const worker = job.WORKER_UUID && (cluster.workers.find(({ id }) => id === job.WORKER_UUID)?.name ?? job.WORKER_UUID);
  return h('div.job', {},
    h('p', {}, tag(job.STATUS), ' ', h('code', {}, job.JOB_ID), worker && ` on ${worker}`,
      job.AGE_MS !== undefined && `, ${duration(job.AGE_MS / 1000)} old`),
    job.REASON && h('p', {}, job.REASON),
    job.RESULT !== undefined && h('pre', {}, typeof job.RESULT === 'string' ? job.RESULT : JSON.stringify(job.RESULT)));
}

// The request whose outcome the dialog shows. Earlier ones finish unseen.
let current;

/** `build` turns the elements of the form into a request: `master`, `message`, the `words` of the command, and `times`. */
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
    render($('netcat'), problem || netcat(request));
    render($('command'), problem ? '–' : command(request));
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
  const { answers, failure } = await send(request);
  request.sending = false;
  const summary = request.times > 1 && h('p', {},
    `${request.master.name} accepted ${number(answers.length)} of ${count(request.times, 'job')}.`, !failure && ' The first one:');
  let [answer] = answers;
  try {
    if (failure) throw failure;
    if (!answer.JOB_ID) show(h('p', {}, tag('OK'), ' ', answer.DETAIL));
    while (answer.JOB_ID && isShown()) {
      show(summary, describeJob(answer));
      if (!['DELAYED', 'QUEUED', 'RUNNING'].includes(answer.STATUS)) break;
      // Waiting at the node would occupy one of the six connections that all tabs share.
      await new Promise(resolve => setTimeout(resolve, 700));
      if (!document.hidden) answer = await ask({ TASK: 'RESULT', JOB_ID: answer.JOB_ID }, request.master);
    }
  } catch (error) {
    show(summary, h('p.error', {}, error.message));
  }
}

/** Sends the message `times` times, or until one is refused. */
async function send({ master, message, times = 1 }) {
  const answers = [];
  let failure, left = times;
  await Promise.all(Array.from({ length: PARALLEL }, async () => {
    while (!failure && left-- > 0) await ask(message, master).then(answer => answers.push(answer), error => { failure = error; });
  }));
  return { answers, failure };
}
