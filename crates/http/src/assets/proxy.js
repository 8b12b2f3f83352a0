// The page of a proxy: polls its status while the tab is visible, and drains and resumes backends.

import { post } from './api.js';
import { $, h, render } from './dom.js';
import { count, duration, number } from './format.js';
import { credentials, quote } from './shell.js';

const POLL_MS = 1000;
const PATIENCE_MS = 5000;
const WINDOW_SECONDS = 10;
const BADGES = {
  healthy: ['●', 'good'], unhealthy: ['✕', 'bad'], ejected: ['▲', 'bad'], draining: ['▼', 'warn'], drained: ['■', 'neutral'],
};
const ACTIONS = {
  Drain: ['drain', 'The backend finishes its requests and WebSockets, and gets no new ones.'],
  Resume: ['add', 'The backend gets requests again while it is healthy.'],
};

// `recent`: the statuses within the window, oldest first. `lost`: why there is no newer one.
let status, heard, lost, recent = [];

/** Requests per second within the window. A backend that was added again counts from 0. */
function rate(urls) {
  const [oldest] = recent;
  const grown = url => {
    const [before, now] = [oldest.node_stats[url]?.requests ?? 0, status.node_stats[url].requests];
    return now < before ? now : now - before;
  };
  return urls.reduce((total, url) => total + grown(url), 0) / (status.uptime - oldest.uptime || 1);
}

const rounded = value => number(value && Number(value.toFixed(value < 1 ? 2 : value < 10 ? 1 : 0)));
const figure = (value, label) => h('span', {}, h('b', {}, rounded(value)), ` ${label}`);

function backend(url, index, routeRate) {
  const stats = status.node_stats[url];
  const state = lost ? 'unknown' : stats.state === 'draining' && !stats.connections ? 'drained' : stats.state;
  const [shape, tone] = BADGES[state] ?? ['?', 'neutral'];
  const share = routeRate && Math.round(100 * rate([url]) / routeRate);
  const verb = stats.state === 'draining' ? 'Resume' : 'Drain';
  return h('li.farm', { key: url, 'data-url': url, class: [`colour-${index % 6}`, state !== 'healthy' && 'down'] },
    h('div.title', {}, h('h3.long.name', {}, url), h('span.badge', { class: tone }, `${shape} ${state}`)),
    h('p.reason', {}, [stats.server_id, `weight ${stats.weight}`, stats.reason].filter(Boolean).join(' · ')),
    h('p.figures', {}, figure(share, '% of traffic'), figure(rate([url]), 'requests/s'), figure(stats.connections, 'open')),
    h('svg.gauge', { 'aria-hidden': 'true' }, h('rect', { width: `${share}%`, height: '100%' })),
    h('p.figures', {}, ['p50', 'p90', 'p99'].map(name => figure(stats.latency_ms?.[name], `ms ${name}`))),
    h('div.caption', {},
      h('div', {}, h('p', {}, `${count(stats.requests, 'request')}, ${count(stats.errors, 'error')}`),
        h('p', {}, `${number(stats.retries)} retried, ${count(stats.ejections, 'ejection')}`)),
      h('button', { name: verb, 'aria-label': `${verb} ${url}`, disabled: Boolean(lost), onclick: () => propose(verb, url) }, verb)));
}

function route({ name, host, path, algorithm, sticky_sessions: sticky, backends }) {
  const routeRate = rate(backends);
  return h('section', { key: name },
    h('div.heading', {}, h('h2', {}, `Route ${name}`),
      h('p.muted', {}, `${host + path === '/' ? 'any host and path' : host + path} · ${algorithm}`, sticky && ' · sticky sessions')),
    backends.length ? h('ul.backends', {}, backends.map((url, index) => backend(url, index, routeRate)))
      : h('p.empty', {}, 'This route has no backends.'));
}

function draw() {
  document.body.classList.toggle('lost', Boolean(lost));
  render($('connection'), lost ? '✕ No contact' : `● Live from ${location.host}, up ${duration(status.uptime)}`);
  render($('lost'), lost && [lost, status && ` What you see is ${duration((Date.now() - heard) / 1000)} old.`, ' Trying again…']);
  if (!status) return;
  const [urls, healthy] = [Object.keys(status.node_stats), status.active_nodes.length];
  const totals = {
    healthy: `${healthy}/${urls.length}`, 'requests/s': rounded(rate(urls)),
    clients: number(status.clients), queued: number(status.queued), WebSockets: number(status.tunnels),
  };
  render($('totals'), Object.entries(totals).map(([label, value]) => h('div', {}, h('dt', {}, label), h('dd', {}, lost ? '?' : value))));
  render($('spoken'), lost ?? `${healthy} of ${count(urls.length, 'backend')} healthy.`);
  render($('routes'), status.routes.map(route));
  const errors = Object.entries(status.errors).filter(([, times]) => times).map(([kind, times]) => `${number(times)} ${kind.replace('_', ' ')}`);
  render($('errors'), `Traffic covers the last ${WINDOW_SECONDS} s. Error responses of the proxy since its start: ${errors.join(', ') || 'none'}.`);
}

function propose(verb, url) {
  const [action, help] = ACTIONS[verb];
  const address = `${location.hostname}:${location.port || (location.protocol === 'https:' ? 443 : 80)}`;
  render($('action-title'), `${verb} ${url}`);
  render($('action-help'), help);
  render($('command'), `mutirao proxy ${action} ${quote(url)} --to ${quote(address)}${credentials(status.protected)}`);
  render($('outcome'));
  $('token-field').hidden = !status.protected;
  $('action-form').onsubmit = event => {
    event.preventDefault();
    post('/proxy/backends', { action, url }).then(() => $('action').close(), error => render($('outcome'), error.message));
  };
  $('action').showModal();
  $('send').focus();
}

async function refresh() {
  try {
    const response = await fetch(`${location.origin}/proxy/status`, { signal: AbortSignal.timeout(PATIENCE_MS) });
    const answer = await response.json();
    lost = response.ok ? undefined : `The proxy rejected the request: ${answer.detail ?? response.status}.`;
    if (lost) return;
    [status, heard] = [answer, Date.now()];
    recent = [...recent.filter(old => old.proxy_id === status.proxy_id && old.uptime > status.uptime - WINDOW_SECONDS), status];
  } catch {
    lost = 'No contact with the proxy.';
  }
}

async function poll() {
  if (!document.hidden) await refresh().then(draw);
  setTimeout(poll, POLL_MS);
}

$('close').onclick = () => $('action').close();
poll();
