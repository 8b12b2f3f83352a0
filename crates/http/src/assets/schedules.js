// The view of the schedules and locks of the group. Both are leases; a schedule also has records among the values.

import { list } from './api.js';
import { h } from './dom.js';
import { duration } from './format.js';
import { cluster } from './model.js';
import { addAskingView, ago, hint, panel, span, state, table } from './parts.js';
import { quote } from './shell.js';
import { listOfUsers, withValues } from './values.js';

/** @typedef {import('./parts.js').Fields} Fields */

const MOST = 200;
const SCHEDULE = 'mutirao.schedule:';
const RUN = 'mutirao.run:';

/**
 * Any client may have written the record, so only its texts and numbers are used.
 * @param {Fields} [entry]
 * @returns {Fields | undefined}
 */
function record(entry) {
  try {
    return Object.fromEntries(Object.entries(JSON.parse(entry?.VALUE)).filter(([, value]) => typeof value !== 'object'));
  } catch {
    return undefined;
  }
}

/**
 * A record counts as current only while the lease under which it was written is in force.
 * @param {Fields} lease
 * @param {Fields} [written]
 */
const isCurrent = (lease, written) => Boolean(lease.HOLDER) && written?.FENCE === lease.FENCE;

/** @param {Fields} lease */
function lastResult(lease) {
  const result = lease.run?.RESULT;
  if (!lease.run) return state('not run yet', 'waiting');
  if (result === undefined) return isCurrent(lease, lease.run) ? state('running') : state('unknown', 'warning');
  return result === 'ok' ? state('succeeded') : [state('failed'), ' ', h('span.error', {}, String(result))];
}

/** @param {Fields} lease */
function nextRun(lease) {
  // A few seconds are only the difference between two clocks.
  if (lease.TICK > cluster.now + 60) {
    return h('p.error', {}, 'A clock was ahead. To resume the schedule: ', h('code', {}, `mutirao schedule reset ${quote(lease.NAME)}`));
  }
  if (!isCurrent(lease, lease.plan)) return h('span.error', {}, 'never: no machine is running this schedule');
  const time = new Date(lease.plan?.NEXT_RUN * 1000).toLocaleString('en', { dateStyle: 'medium', timeStyle: 'medium', hourCycle: 'h23' });
  return h('span', { title: time }, lease.plan?.NEXT_RUN > cluster.now ? `in ${duration(lease.plan?.NEXT_RUN - cluster.now)}` : 'due');
}

addAskingView('schedules', async (_, memory) => {
  const keys = (/** @type {string} */ PREFIX) => list({ TASK: 'KEYS', PREFIX }, 'KEYS', 'KEY', MOST);
  // With LOCAL the master answers even if its group has no majority.
  const leasesOfUsers = listOfUsers({ TASK: 'LEASE', LOCAL: true }, 'LEASES', 'NAME', MOST);
  const [found, plans, runs] = await Promise.all([leasesOfUsers, keys(SCHEDULE), keys(RUN)]);
  const records = new Map((await withValues([...plans, ...runs], memory)).map(entry => [entry.KEY, record(entry)]));
  /** @type {Fields[]} */
  const leases = found.map(lease => ({ ...lease, plan: records.get(SCHEDULE + lease.NAME), run: records.get(RUN + lease.NAME) }));
  const isSchedule = (/** @type {Fields} */ lease) => lease.plan || lease.TICK > 0;
  return [
    panel('schedules', 'Schedules', h('p.muted', {}, 'Commands that run on one machine at set times'),
      table(leases.filter(isSchedule), lease => lease.NAME, [
        ['schedule', lease => lease.NAME, 'short'],
        ['last result', lastResult],
        ['when', lease => lease.plan?.SCHEDULE, 'short'],
        ['next run', nextRun, 'short'],
        ['last run', ({ run }) => run && ago(1000 * (cluster.now - (run.STARTED ?? run.TICK))), 'short'],
        ['took', ({ run }) => span(run?.DURATION_MS), 'short'],
        ['holder', lease => lease.HOLDER, 'short'],
      ]) || hint('There is no schedule. Start this on one or more machines, and leave it running:', 'schedule run', 'tick --every 1m -- date')),
    panel('locks', 'Locks', h('p.muted', {}, 'Commands that run on one machine at a time'),
      table(leases.filter(lease => !isSchedule(lease)), lease => lease.NAME, [
        ['lock', lease => lease.NAME, 'short'],
        ['holder', lease => lease.HOLDER ?? h('span.muted', {}, 'free')],
        ['lease', lease => span(lease.TTL_MS), 'short'],
        ['fence', lease => lease.FENCE, 'short'],
      ]) || hint('No lock is held. To hold one for a minute:', 'lock run', 'deploy -- sleep 60')),
    found.length >= MOST && h('p.muted', {}, `These are the first ${MOST} by name. `,
      h('code', {}, 'mutirao schedule ls'), ' and ', h('code', {}, 'mutirao lock ls'), ' list all.'),
  ];
});
