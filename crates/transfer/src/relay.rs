//! Relays the files of guest jobs through their lender, so that the lender's workers need not contact the borrower.
//!
//! ```text
//!   worker ── link ──> lender ── link ──> borrower
//!                        │ caches the inputs, so they are fetched once for all its workers
//! ```
//!
//! The links between the two masters are opened by the one that opened their slot-lending connection, so one reachable
//! port is enough. If that is the borrower, it *parks* links at the lender and serves them. Each lab also keeps its own
//! certificate authority, and an input crosses between labs once.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mutirao_auth::Rights;
use mutirao_files::STALL_TIMEOUT;
use mutirao_files::link::{
    LinkAction, LinkAnswer, LinkPool, LinkRequest, MAX_LINKS, PooledLink, TransferLink, TransferPeer, is_disconnect,
};
use mutirao_files::store::AccessScope;
use mutirao_os::locked;
use mutirao_state_machine::LinkId;
use mutirao_transport::Certificates;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Address, ServerId};

use crate::links::{self, with_keepalive};
use crate::{SharedFiles, Transfers};

/// How long a lender tries to fetch inputs from an unresponsive borrower before the job is returned.
const BORROWER_TIMEOUT: Duration = Duration::from_secs(15);

/// How often a master reviews its lenders and borrowers.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);

/// How long a borrower may keep more than one file transfer link open to a lender, after it last sent out a job with
/// files.
const BUSY_PERIOD: Duration = Duration::from_secs(60);

/// Another master to which this one connects.
#[derive(Clone)]
struct RelayEndpoint {
    address: Address,
    tls: Option<Certificates>,
}

impl RelayEndpoint {
    fn open(&self, token: &str) -> io::Result<TransferLink> {
        let fields = format!("File-Pass: {token}\r\n");
        TransferLink::open(&self.address, self.tls.as_ref(), BORROWER_TIMEOUT, &fields)
    }
}

/// The desired and actual number of a borrower's threads that each keep one idle (parked) link open to a lender.
#[derive(Default)]
struct ParkingThreads {
    wanted: usize,
    running: usize,
}

/// A master's file transfer links to its lenders and borrowers.
#[derive(Default)]
pub(crate) struct RelayLinks {
    /// As a lender: the link pool of each borrower.
    pools: BTreeMap<ServerId, Arc<LinkPool>>,
    /// As a borrower: the threads that keep idle file transfer links open to each lender, by the lender's slot-lending
    /// link.
    parking_threads: BTreeMap<LinkId, Arc<Mutex<ParkingThreads>>>,
    pub(crate) review_at: Time,
    busy_until: Time,
}

impl RelayLinks {
    /// Records that a job with files was sent to a lender. For `BUSY_PERIOD`, several links to each lender are then
    /// allowed.
    pub(crate) fn record_job(&mut self, now: Time) {
        self.busy_until = now + BUSY_PERIOD;
    }
}

impl Drop for RelayLinks {
    fn drop(&mut self) {
        self.parking_threads.values().for_each(|threads| locked(threads).wanted = 0);
    }
}

impl Transfers<'_> {
    fn endpoint(&self, link: LinkId, address: Address) -> RelayEndpoint {
        RelayEndpoint { tls: self.host.tls_for_partner(link, &address), address }
    }

    /// The route by which this lender relays a request to `borrower`. `token` is the transfer token that the borrower
    /// issued. `None` while the borrower is not connected.
    pub(crate) fn upstream(&mut self, borrower: &ServerId, token: String) -> Option<BorrowerRoute> {
        let route = self.host.view().slots()?.routes_to_borrowers().find(|route| route.partner == borrower)?;
        let called = route.outbound_address.cloned().map(|address| (route.link, address));
        let endpoint = called.map(|(link, address)| self.endpoint(link, address));
        let pool = Arc::clone(self.files.relays.pools.entry(borrower.clone()).or_default());
        Some(BorrowerRoute { pool, endpoint, token, scope: AccessScope::of(&format!("borrower {borrower}")) })
    }

    /// The pool of idle file transfer links opened by the borrower at the other end of the slot-lending link `link`.
    pub(crate) fn parking_pool(&mut self, link: LinkId) -> Option<Arc<LinkPool>> {
        let route = self.host.view().slots()?.routes_to_borrowers().find(|route| route.link == link)?;
        Some(Arc::clone(self.files.relays.pools.entry(route.partner.clone()).or_default()))
    }

    /// Keeps as many links open to each lender as its jobs may need at once, and drops the state of disconnected
    /// masters.
    pub(crate) fn review_relays(&mut self) {
        let relays = &mut self.files.relays;
        relays.review_at = self.now + REVIEW_INTERVAL;
        let Some(slots) = self.host.view().slots().filter(|_| self.host.transfer_key().get().is_some()) else { return };
        // Keep pools that requests are still waiting on, so that they receive the borrower's links when it reconnects.
        relays.pools.retain(|borrower, pool| {
            Arc::strong_count(pool) > 1 || slots.routes_to_borrowers().any(|route| route.partner == borrower)
        });
        let max_links = if self.now < relays.busy_until { MAX_LINKS } else { 1 };
        let mut wanted = BTreeMap::new();
        for route in slots.routes_to_lenders() {
            let running = route.running.max(self.files.savers.count_via(route.partner.as_str()))
                + self.files.stopped.count_via(route.link, self.now);
            // With `keep_open` (a neighbour that joined by invitation), keep one link open even without jobs, because
            // opening it may take several slow round trips.
            let count = running.min(max_links).max(route.keep_open.into());
            if let Some((address, token)) = route.outbound_address.zip(route.token).filter(|_| count > 0) {
                wanted.insert(route.link, (count, address.clone(), token.to_owned()));
            }
        }
        for (link, threads) in relays.parking_threads.iter() {
            locked(threads).wanted = wanted.get(link).map_or(0, |(count, ..)| *count);
        }
        relays.parking_threads.retain(|link, threads| wanted.contains_key(link) || locked(threads).running > 0);
        for (link, (count, address, token)) in wanted {
            let endpoint = self.endpoint(link, address);
            let threads = self.files.relays.parking_threads.entry(link).or_default();
            let mut state = locked(threads);
            state.wanted = count;
            while state.running < count {
                let work = (Arc::clone(&self.files.shared), Arc::clone(threads), endpoint.clone(), token.clone());
                let thread = std::thread::Builder::new().name("files".into());
                if thread.spawn(move || park(&work.0, &work.1, &work.2, &work.3)).is_err() {
                    break;
                }
                state.running += 1;
            }
        }
    }
}

/// Keeps one link open at a lender and serves it, until there are more threads than wanted.
fn park(shared: &SharedFiles, threads: &Mutex<ParkingThreads>, lender: &RelayEndpoint, token: &str) {
    let new_backoff = || Backoff::new(Duration::from_millis(5), Duration::from_secs(1));
    let mut backoff = new_backoff();
    loop {
        let mut state = locked(threads);
        if state.running > state.wanted {
            state.running -= 1;
            return;
        }
        drop(state);
        let opened = Instant::now();
        // A lender has no rights here except those of the transfer tokens that it presents.
        let served = lender
            .open(token)
            .and_then(|mut link| link.await_upgrade().and_then(|()| links::serve(shared, link, &Rights::Anonymous)));
        if opened.elapsed() > STALL_TIMEOUT / 30 {
            backoff = new_backoff();
        } else if let Err(error) = served {
            log::debug!(target: crate::LOG, "a file transfer connection to {} closed: {error}", lender.address);
        }
        std::thread::sleep(backoff.fail());
    }
}

/// The route from a lender to the borrower of one guest.
pub(crate) struct BorrowerRoute {
    pool: Arc<LinkPool>,
    /// Where to connect, or `None` if the borrower opens the links and leaves them in the pool.
    endpoint: Option<RelayEndpoint>,
    token: String,
    scope: AccessScope,
}

impl BorrowerRoute {
    /// Serves a worker's request. Returns whether another upload round follows.
    pub(crate) fn serve(
        &self,
        shared: &SharedFiles,
        request: &LinkRequest,
        worker: &mut TransferLink,
    ) -> io::Result<bool> {
        let connect = self.endpoint.as_ref().map(|endpoint| |_| endpoint.open(&self.token));
        let template = LinkRequest { token: Some(self.token.clone()), next: request.next, ..LinkRequest::default() };
        let ask = |worker: &mut TransferLink, work: &dyn Fn(&TransferPeer<'_>) -> io::Result<LinkAnswer>| {
            let connect = connect.as_ref().map(|connect| connect as _);
            let worker = RefCell::new(worker);
            let keepalive = &|| worker.borrow_mut().send_keepalive();
            // Keepalives tell the worker how many bytes have been relayed. They stay empty unless the request has
            // stated the size of its objects.
            let progress = &|bytes: u64| worker.borrow_mut().relayed += if request.bytes > 0 { bytes } else { 0 };
            let done = work(&TransferPeer {
                timeout: BORROWER_TIMEOUT,
                progress,
                ..TransferPeer::new(&self.pool, connect, template.clone(), keepalive)
            });
            // A lost connection to the borrower must not look like a failure of the worker's own link.
            done.map_err(|error| if is_disconnect(&error) { io::Error::other(error.to_string()) } else { error })
        };
        match request.action {
            LinkAction::Put => self.forward(request, worker),
            LinkAction::Roots => {
                let answer = ask(worker, &|peer| peer.roots());
                worker.answer(answer).map(|()| false)
            }
            LinkAction::Variables => {
                let answer = ask(worker, &|peer| peer.variables());
                worker.answer(answer).map(|()| false)
            }
            LinkAction::Amend | LinkAction::Look | LinkAction::Saved => {
                worker.answer(Err(io::ErrorKind::PermissionDenied.into())).map(|()| false)
            }
            LinkAction::Start => {
                let answer = ask(worker, &|peer| peer.start());
                worker.answer(answer).map(|()| false)
            }
            LinkAction::Get | LinkAction::Source => {
                let objects = Vec::from_iter(request.objects.iter().map(|(object, _)| *object));
                let pin = shared.store.pin();
                let fetch = |peer: &TransferPeer<'_>| {
                    let pin = pin.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
                    // If the worker asks for it, verify this lender's cached copy. The store drops a damaged copy, so
                    // the fetch below replaces it.
                    let _: Option<io::Result<()>> =
                        objects.first().filter(|_| request.verify).map(|it| shared.store.verify(*it));
                    peer.fetch(&shared.store, self.scope, &objects, pin).map(|()| LinkAnswer::default())
                };
                match ask(worker, &fetch) {
                    fetched if request.action == LinkAction::Source => {
                        worker.answer(fetched.and_then(|_| shared.route(request))).map(|()| false)
                    }
                    Ok(_) => worker.answer_with_objects(&request.objects, &mut shared.store.reader()).map(|()| false),
                    Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::FileTooLarge) => {
                        self.forward(request, worker)
                    }
                    Err(error) => worker.answer(Err(error)).map(|()| false),
                }
            }
        }
    }

    /// Proxies a request and its answer without caching anything.
    fn forward(&self, request: &LinkRequest, worker: &mut TransferLink) -> io::Result<bool> {
        let mut permit = self.pool.permit(request.action, request.bytes);
        with_keepalive(worker, |keepalive| permit.wait(keepalive))?;
        let (mut pooled, answer) = match self.send(request, worker) {
            Ok(sent) => sent,
            // The worker retries, and resumes from what the borrower already has.
            Err(error) => {
                return worker.answer(Err(io::Error::new(ErrorKind::ResourceBusy, error.to_string()))).map(|()| false);
            }
        };
        let has_next_round = answer.as_ref().is_ok_and(|answer| !answer.missing.is_empty());
        worker.send(&answer.unwrap_or_else(|error| LinkAnswer::from_error(&error)))?;
        copy_objects(&mut pooled.link, worker)?;
        pooled.release();
        Ok(has_next_round)
    }

    /// Sends a worker's request to the borrower. The outer error is a transport failure, and the inner one is the
    /// borrower's answer.
    fn send(
        &self,
        request: &LinkRequest,
        worker: &mut TransferLink,
    ) -> io::Result<(PooledLink<'_>, io::Result<LinkAnswer>)> {
        let open = self.endpoint.as_ref().map(|endpoint| || endpoint.open(&self.token));
        let mut pooled =
            with_keepalive(worker, |keepalive| self.pool.acquire(open.as_ref().map(|open| open as _), keepalive))?;
        pooled.link.send(&LinkRequest { token: Some(self.token.clone()), ..request.clone() })?;
        copy_objects(worker, &mut pooled.link)?;
        match with_keepalive(worker, |keepalive| pooled.link.read_answer(keepalive)) {
            Err(error) if is_disconnect(&error) => Err(error),
            answer => Ok((pooled, answer)),
        }
    }
}

/// Copies the remaining objects of a message from one link to another.
fn copy_objects(from: &mut TransferLink, to: &mut TransferLink) -> io::Result<()> {
    while let Some(part) = from.next_object()? {
        to.send_object(part, Ok(&mut *from))??;
    }
    to.end()
}
