// The lines for a POSIX shell that do the same as an action.

import { cluster } from './model.js';

const TLS = location.protocol === 'https:';

export const quote = word => (/^[\w.:/-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
const addressOf = master => master.address ?? location.host;

/** Names come from other nodes, so one that looks like an option must not become one. */
const operands = words => [...(words.some(word => /^-/.test(word)) ? ['--'] : []), ...words.map(quote)].join(' ');

function print(message, times) {
  const line = quote(JSON.stringify(message));
  return times > 1 ? `yes ${line} | head -n ${times}` : `printf '%s\\n' ${line}`;
}

export function netcat({ master, message, times, note }) {
  const target = addressOf(master).replace(/[[\]]/g, '').split(/:(?=\d+$)/);
  const hello = `printf '{"TASK":"HELLO","TOKEN":"%s"}\\n' "$(cat my.token)"`;
  const input = cluster.protected ? `{ ${hello}; ${print(message, times)}; }` : print(message, times);
  return `${input} | ${TLS ? 'ncat --ssl-verify --ssl-trustfile ca.pem' : 'nc -w 3'} ${operands(target)}${note ? `  # ${note}` : ''}`;
}

/** The options that a command needs for the server of this page. In a lab, commands find them by themselves. */
export const credentials = needsToken =>
  ('lab' in cluster && cluster.lab ? '' : (needsToken ? ' --token-file my.token' : '') + (TLS ? ' --tls-ca ca.pem' : ''));

/** The beginning of a command that asks this master. `verb` is not quoted. */
export function commandLine(verb, master = cluster.viewer) {
  return `mutirao ${verb} --to ${quote(addressOf(master))}${credentials(cluster.protected)}`;
}

export function command({ master, message: { TASK, ...job }, times, words: [verb, ...rest] }) {
  const start = commandLine(verb, master);
  // For `mutirao submit`, `--` would begin a command to run.
  const needsFile = TASK === 'SUBMIT' && (times > 1 || operands(rest).startsWith('--'));
  return needsFile ? `${print(job, times)} | ${start} --file -` : `${start} ${operands(rest)}`;
}
