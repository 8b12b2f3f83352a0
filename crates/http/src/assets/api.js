// Sends messages of the line protocol over HTTP.

import { $ } from './dom.js';
import { NOT_SENT, maySendToken } from './exposure.js';
import { cluster } from './model.js';

const PATIENCE_MS = 25000;
// A master that has found few matches among many jobs answers with short pages.
const MOST_PAGES = 20;
// The last token of the dialog with which an action has succeeded. The views use it too.
let accepted;

/** Keeps the digits of integers that JavaScript would round. */
function exact(key, value, context) {
  return context && typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER ? JSON.rawJSON(context.source) : value;
}

/** `exact` makes parsing ten times slower, so it is used only if a number may be that large. */
export const parse = text => JSON.parse(text, /(^|[:,[])\s*-?(\d{16}|[\d.]+e)/i.test(text) ? exact : undefined);

/** Whether this master serves the page. */
export const isViewer = master => master.id === cluster.viewer.id;

/** The answer of `master` to a message. Throws an Error with a sentence for the user, and the `code` of the refusal. */
export function ask(message, master = cluster.viewer, token = accepted) {
  const at = isViewer(master) ? '' : `?at=${encodeURIComponent(master.id)}`;
  return post(`/tasks/${message.TASK.toLowerCase()}${at}`, message, token ?? '');
}

/** Like `ask`, with the token that is typed in the dialog. */
export async function act(message, master) {
  const token = typedToken();
  const answer = await ask(message, master, token);
  accepted = token;
  return answer;
}

/** The first `most` entries of the list `field`, from as many pages as needed. `cursor` is the field for AFTER. */
export async function list(message, field, cursor, most, master = cluster.viewer) {
  const entries = [];
  for (let page = 0; page < MOST_PAGES && entries.length < most; page += 1) {
    const answer = await ask({ ...message, AFTER: entries.at(-1)?.[cursor] ?? message.AFTER }, master);
    entries.push(...answer[field] ?? []);
    if (!answer.MORE || !answer[field]?.length) break;
  }
  return entries.slice(0, most);
}

const typedToken = () => ($('token').validity.valid ? $('token').value.trim() : '');

/** Posts JSON to the server of this page, with the token of the dialog if there is one. Throws like `ask`. */
export async function post(target, message, token = typedToken()) {
  if (token && !maySendToken()) throw Object.assign(new Error(NOT_SENT), { code: 'UNAUTHORIZED' });
  let response, answer;
  try {
    response = await fetch(`${location.origin}${target}`, {
      method: 'POST',
      body: JSON.stringify(message),
      headers: token ? { Authorization: `Bearer ${token}` } : {},
      signal: AbortSignal.timeout(PATIENCE_MS),
    });
    answer = parse(await response.text());
  } catch {
    throw Object.assign(new Error('The server did not answer. The request may have been carried out.'), { code: 'UNANSWERED' });
  }
  if (response.status === 401 && token === accepted) accepted = undefined;
  if (!response.ok) throw Object.assign(new Error(`${answer.error}: ${answer.detail}`), { code: answer.error });
  return answer;
}
