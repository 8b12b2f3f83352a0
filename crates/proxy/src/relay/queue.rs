//! Requests that wait for a free backend, served in the order of their arrival.
//!
//! All event loops share one queue. With a queue per loop, the loop that releases a backend would always reacquire it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use crate::{Algorithm, BackendLease, NoBackend, ProxyRoute, ProxyState, RoutingTable};

/// The properties of a request by which its backend is chosen.
#[derive(Clone)]
pub(super) struct PickRequest {
    pub(super) route: Arc<ProxyRoute>,
    pub(super) client: IpAddr,
    /// The id of the backend that the request's sticky cookie refers to.
    pub(super) pinned: Option<u64>,
    /// The backends that have failed for this request.
    pub(super) tried: Vec<u64>,
}

/// A backend, or why there is none.
pub(super) type PickResult = Result<BackendLease, &'static str>;

impl PickRequest {
    /// Updates the route after a configuration reload. If the route was removed, the request keeps the old one.
    pub(super) fn refresh(&mut self, table: &RoutingTable) {
        if let Some(route) = table.route_by_name(&self.route.name) {
            self.route = Arc::clone(route);
        }
    }

    /// Picks a backend. Returns `None` if all suitable backends are busy.
    pub(super) fn pick(&self, now: Instant) -> Option<PickResult> {
        match self.route.pick(self.client, self.pinned, &self.tried, now) {
            Ok(lease) => Some(Ok(lease)),
            Err(NoBackend::None(reason)) => Some(Err(reason)),
            Err(NoBackend::Busy) => None,
        }
    }
}

/// A client: the index of its event loop, and its key there.
pub(super) type ClientKey = (usize, usize);

/// The key that groups waiting requests: their route, sticky backend, client address (for `ip_hash`) and the backends
/// that have already failed. If the first request in a group must wait, so must the rest.
type WaitClass = (String, Option<u64>, Option<IpAddr>, Vec<u64>);

pub(super) struct WaitQueue {
    shared: Arc<ProxyState>,
    waiting: Mutex<WaitingRequests>,
}

#[derive(Default)]
struct WaitingRequests {
    /// The waiting requests of each class, by ticket number.
    classes: BTreeMap<WaitClass, BTreeMap<u64, (PickRequest, ClientKey)>>,
    issued: u64,
}

/// A request's position in the queue. Dropping the ticket removes the request.
pub(super) struct QueueTicket {
    pub(super) number: u64,
    class: WaitClass,
    queue: Arc<WaitQueue>,
}

impl WaitQueue {
    pub(super) fn new(shared: Arc<ProxyState>) -> WaitQueue {
        WaitQueue { shared, waiting: Mutex::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shared.counters.queued.load(Relaxed) == 0
    }

    pub(super) fn join(self: &Arc<WaitQueue>, request: PickRequest, owner: ClientKey) -> QueueTicket {
        let hashed = (request.route.algorithm == Algorithm::IpHash).then_some(request.client);
        let class = (request.route.name.clone(), request.pinned, hashed, request.tried.clone());
        let mut waiting = self.lock();
        waiting.issued += 1;
        let number = waiting.issued;
        waiting.classes.entry(class.clone()).or_default().insert(number, (request, owner));
        self.shared.counters.queued.fetch_add(1, Relaxed);
        QueueTicket { number, class, queue: Arc::clone(self) }
    }

    /// Removes the requests that need not wait any longer, and returns each with the number of its ticket.
    pub(super) fn serve(&self, table: &RoutingTable, now: Instant) -> Vec<(ClientKey, u64, PickResult)> {
        let mut waiting = self.lock();
        let mut served = Vec::new();
        // The groups of requests whose first request may still get a backend, ordered by that request's ticket number.
        let mut open: BTreeMap<_, _> = waiting.classes.values_mut().map(|it| (it.keys().next().copied(), it)).collect();
        while let Some((_, class)) = open.pop_first() {
            let Some((request, _)) = class.values_mut().next() else { continue };
            request.refresh(table);
            if let Some(grant) = request.pick(now)
                && let Some((number, (_, owner))) = class.pop_first()
            {
                served.push((owner, number, grant));
                open.insert(class.keys().next().copied(), class);
            }
        }
        waiting.classes.retain(|_, class| !class.is_empty());
        self.shared.counters.queued.fetch_sub(served.len() as u64, Relaxed);
        served
    }

    fn lock(&self) -> MutexGuard<'_, WaitingRequests> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        if self.queue.lock().classes.get_mut(&self.class).and_then(|waiters| waiters.remove(&self.number)).is_some() {
            self.queue.shared.counters.queued.fetch_sub(1, Relaxed);
        }
    }
}
