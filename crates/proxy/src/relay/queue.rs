//! Requests that wait for a free backend, served in the order of their arrival.
//!
//! All event loops share one queue. With one each, the loop that frees a backend would always take it again.

use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use mutirao_sorted::SortedMap;

use crate::{Algorithm, Lease, NoBackend, Route, Shared, Table};

/// What a backend is chosen for.
#[derive(Clone)]
pub(super) struct Demand {
    pub(super) route: Arc<Route>,
    pub(super) client: IpAddr,
    /// The backend of the sticky cookie.
    pub(super) pinned: Option<u64>,
    /// The backends that have failed for this request.
    pub(super) tried: Vec<u64>,
}

/// A backend, or why there is none.
pub(super) type Grant = Result<Lease, &'static str>;

impl Demand {
    /// Follows a reload. A request whose route was removed keeps the old one.
    pub(super) fn refresh(&mut self, table: &Table) {
        if let Some(route) = table.named(&self.route.name) {
            self.route = Arc::clone(route);
        }
    }

    /// `None`: all suitable backends are busy.
    pub(super) fn pick(&self, now: Instant) -> Option<Grant> {
        match self.route.pick(self.client, self.pinned, &self.tried, now) {
            Ok(lease) => Some(Ok(lease)),
            Err(NoBackend::None(reason)) => Some(Err(reason)),
            Err(NoBackend::Busy) => None,
        }
    }
}

/// A client: the index of its event loop, and its key there.
pub(super) type Owner = (usize, usize);

/// Requests with the same route, pinned backend, hashed address and failed backends. If the first must wait, all must.
type Lane = (String, Option<u64>, Option<IpAddr>, Vec<u64>);

pub(super) struct Queue {
    shared: Arc<Shared>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    /// Each by the number of its ticket.
    lanes: SortedMap<Lane, SortedMap<u64, (Demand, Owner)>>,
    issued: u64,
}

/// A place in the queue, until it is dropped.
pub(super) struct Ticket {
    pub(super) number: u64,
    lane: Lane,
    queue: Arc<Queue>,
}

impl Queue {
    pub(super) fn new(shared: Arc<Shared>) -> Queue {
        Queue { shared, waiting: Mutex::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shared.counters.queued.load(Relaxed) == 0
    }

    pub(super) fn join(self: &Arc<Queue>, demand: Demand, owner: Owner) -> Ticket {
        let hashed = (demand.route.algorithm == Algorithm::IpHash).then_some(demand.client);
        let lane = (demand.route.name.clone(), demand.pinned, hashed, demand.tried.clone());
        let mut waiting = self.lock();
        waiting.issued += 1;
        let number = waiting.issued;
        waiting.lanes.entry(lane.clone()).or_default().insert(number, (demand, owner));
        self.shared.counters.queued.fetch_add(1, Relaxed);
        Ticket { number, lane, queue: Arc::clone(self) }
    }

    /// Removes the requests that need not wait any longer, and returns each with the number of its ticket.
    pub(super) fn serve(&self, table: &Table, now: Instant) -> Vec<(Owner, u64, Grant)> {
        let mut waiting = self.lock();
        let mut served = Vec::new();
        // The lanes that may still move, by the number of their first ticket.
        let mut open: SortedMap<_, _> = waiting.lanes.values_mut().map(|it| (it.keys().next().copied(), it)).collect();
        while let Some((_, lane)) = open.pop_first() {
            let Some((demand, _)) = lane.values_mut().next() else { continue };
            demand.refresh(table);
            if let Some(grant) = demand.pick(now)
                && let Some((number, (_, owner))) = lane.pop_first()
            {
                served.push((owner, number, grant));
                open.insert(lane.keys().next().copied(), lane);
            }
        }
        waiting.lanes.retain(|_, lane| !lane.is_empty());
        self.shared.counters.queued.fetch_sub(served.len() as u64, Relaxed);
        served
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if self.queue.lock().lanes.get_mut(&self.lane).and_then(|lane| lane.remove(&self.number)).is_some() {
            self.queue.shared.counters.queued.fetch_sub(1, Relaxed);
        }
    }
}
