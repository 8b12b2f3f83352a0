// What the page shows: the state of the cluster with its references resolved, and the node that is selected.

const COLOURS = 6;
const collator = new Intl.Collator('en', { numeric: true });

export const byName = (a, b) => collator.compare(a.name, b.name);
export const cluster = { masters: [], workers: [], nodes: new Map(), events: [], attention: [], circleMembers: new Map(), throughput: {}, now: 0, lost: false };

/** The sum of a field, or undefined if no item has it. */
export function sum(items, field) {
  const known = items.filter(item => item[field] !== undefined);
  return known.length ? known.reduce((total, item) => total + item[field], 0) : undefined;
}

/** Takes a state that is `age` seconds old. If contact is `lost`, no node counts as alive. */
export function load(state, age, lost) {
  const masters = new Map(Object.entries(state.masters ?? {}).map(([key, master]) => {
    const stale = master.stale ?? (lost ? state.now : undefined);
    const status = master.status === 'ALIVE' && stale !== undefined ? 'UNKNOWN' : master.status ?? 'UNKNOWN';
    const alive = status === 'ALIVE';
    const wasAlive = master.status === 'ALIVE' && master.stale === undefined;
    const name = master.name ?? master.address ?? master.id ?? 'unnamed';
    const takesActions = Boolean(alive && master.native && state.viewer);
    // Keys change when the node restarts, so whatever the page remembers refers to `identity`.
    // In a class, however, two teams may report the same id.
    const identity = `${state.viewer ? master.id : key} ${name}`;
    const neighbours = Object.values(master.neighbours ?? {});
    const guestJobs = sum(neighbours, 'running') ?? 0;
    // A master that listens on all interfaces is reached where this page is.
    const address = /^(0\.0\.0\.0|\[::\]):/.test(master.address) && key === state.viewer ? location.host : master.address;
    return [key, { ...master, key, address, neighbours, guestJobs, identity, name, stale, status, alive, wasAlive, takesActions, own: [], guests: [] }];
  }));
  const workers = Object.entries(state.workers ?? {}).flatMap(([key, worker]) => {
    const home = masters.get(worker.home) ?? masters.get(worker.at);
    if (!home) return [];
    const [at, name] = [masters.get(worker.at) ?? home, worker.name ?? worker.id ?? `worker of ${home.name}`];
    const identity = `${home.identity} ${(state.viewer && worker.id) || key}`;
    // These masters borrow slots of it, while it stays at home.
    const borrowers = Object.keys(worker.borrowers ?? {}).flatMap(borrower => masters.get(borrower) ?? []).sort(byName);
    return [{ ...worker, key, identity, name, home, at, borrowers, neighbours: Object.keys(worker.neighbours ?? {}), lent: at !== home }];
  }).sort(byName);
  for (const worker of workers) {
    worker.home.own.push(worker);
    if (worker.lent) worker.at.guests.push(worker);
  }
  const events = Object.entries(state.events ?? {}).map(([key, event]) => ({ ...event, key }));
  Object.assign(cluster, {
    lost, workers,
    sent: state.now,
    now: state.now + Math.floor(age),
    protected: state.protected,
    lab: state.lab ?? false,
    viewer: masters.get(state.viewer),
    masters: [...masters.values()].sort(byName),
    nodes: new Map([...workers.map(worker => [worker.key, worker]), ...masters]),
    events: events.sort((a, b) => b.time - a.time || b.key - a.key),
    attention: Object.keys(state.attention ?? {}).sort().map(key => ({ ...state.attention[key], key })),
    circleMembers: new Map(Object.entries(state.circle_members ?? {})),
    totals: state.totals ?? {},
    proxies: Object.entries(state.proxies ?? {}),
    throughput: state.throughput ?? {},
  });
  cluster.masters.forEach((master, index) => { master.colour = `colour-${index % COLOURS}`; });
}

export const aliveMasters = () => cluster.masters.filter(master => master.alive);

let chosen;
export const isSelected = node => node.identity === chosen;
export const selected = () => [...cluster.nodes.values()].find(isSelected);

/** Selects a master or a worker. The same one again, or none, ends the selection. */
export function select(node) {
  chosen = node && !isSelected(node) ? node.identity : undefined;
  document.dispatchEvent(new Event('nodeselected'));
}

/** The attributes of a button that selects this node. */
export const selects = node => ({ 'aria-pressed': String(isSelected(node)), onclick: () => select(node) });
