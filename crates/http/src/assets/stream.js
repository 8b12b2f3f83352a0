// Follows /cluster/stream while the tab is visible.
//
// A browser allows six connections to a host, so visible tabs share one stream: a tab that has one passes each state
// on, and closes its own when it hears from an older tab. A tab that hears nothing opens its own again.

// The node sends something at least every 3 s.
const TAKE_OVER_MS = 4500;
const SILENT_MS = 7000;
const REOPEN_MS = 15000;

/** Applies a JSON merge patch. The objects have no prototype, because `__proto__` is a valid name of a service. */
function merge(target, patch) {
  if (typeof patch !== 'object' || Array.isArray(patch)) return patch;
  const merged = typeof target === 'object' ? target : Object.create(null);
  for (const [key, value] of Object.entries(patch)) {
    if (value === null) delete merged[key];
    else merged[key] = merge(merged[key], value);
  }
  return merged;
}

/** Calls `show(state, age in seconds, lost)` for each state, and each second while there is no contact. */
export function follow(show) {
  const tabs = new BroadcastChannel('cluster');
  const born = Date.now() + Math.random();
  let source, state, broken = false, opened = 0, heard = Date.now();

  const isLost = () => broken || Date.now() - heard > SILENT_MS;
  const report = () => show(state, (Date.now() - heard) / 1000, isLost());

  function accept(next) {
    [state, heard, broken] = [next, Date.now(), false];
    report();
  }

  function open() {
    close();
    opened = Date.now();
    source = new EventSource(`${location.origin}/cluster/stream`);
    let own;
    const receive = ({ type, data }) => {
      own = merge(type === 'patch' ? own : undefined, JSON.parse(data));
      tabs.postMessage({ born, state: own });
      accept(own);
    };
    source.addEventListener('snapshot', receive);
    source.addEventListener('patch', receive);
    source.onerror = () => {
      close();
      if (own) tabs.postMessage({ ended: true });
      broken = true;
      report();
    };
  }

  function close() {
    source?.close();
    source = undefined;
  }

  tabs.onmessage = ({ data }) => {
    if (document.hidden) return;
    if (data.born < born) close();
    if (source) return;
    if (data.ended) open();
    else accept(data.state);
  };
  document.addEventListener('visibilitychange', () => {
    if (document.hidden) {
      if (source) tabs.postMessage({ ended: true });
      close();
    } else {
      open();
      report();
    }
  });
  setInterval(() => {
    if (document.hidden) return;
    const quiet = Date.now() - Math.max(heard, opened);
    if (quiet > (source ? REOPEN_MS : broken ? 1000 : TAKE_OVER_MS)) open();
    if (isLost()) report();
  }, 1000);
  if (!document.hidden) open();
}
