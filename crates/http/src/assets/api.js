// Sends messages of the line protocol over HTTP.

import { $ } from './dom.js';
import { cluster } from './model.js';

const PATIENCE_MS = 25000;

/** Keeps the digits of integers that JavaScript would round. */
function exact(key, value, context) {
  return context && typeof value === 'number' && Math.abs(value) > Number.MAX_SAFE_INTEGER ? JSON.rawJSON(context.source) : value;
}

export const parse = text => JSON.parse(text, exact);

/** The answer of `master` to a message. Throws an Error with a sentence for the user. */
export function ask(message, master = cluster.viewer) {
  const at = master.id === cluster.viewer.id ? '' : `?at=${encodeURIComponent(master.id)}`;
  return post(`/tasks/${message.TASK.toLowerCase()}${at}`, message);
}

/** Posts JSON to the server of this page, with the token of the dialog if there is one. Throws like `ask`. */
export async function post(target, message) {
  const token = $('token').validity.valid && $('token').value.trim();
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
    throw new Error('The server did not answer. The request may have been carried out.');
  }
  if (!response.ok) throw new Error(`${answer.error}: ${answer.detail}`);
  return answer;
}
