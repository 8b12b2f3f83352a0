//! Files follow the job: a lender passes the files of its guests on, so its workers talk to nobody else.
//!
//! ```text
//!   worker ── link ──> lender ── link ──> borrower
//!                        │ keeps the inputs, so they cross once for all its workers
//! ```
//!
//! The links between the two masters are opened by the one that has opened their connection for slots, so one
//! reachable port is enough. If that is the borrower, it *parks* links at the lender and serves them.

use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use mutirao_auth::Rights;
use mutirao_files::link::{Action, Answer, Lease, Link, MAX_LINKS, Peer, Pool, Request, is_cut};
use mutirao_files::store::Scope;
use mutirao_files::{Pulse, STALLED};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_transport::Certificates;
use mutirao_wire::time::{Backoff, Time};
use mutirao_wire::{Address, ServerId};

use super::Shared;
use super::links::{self, with_beats};
use crate::event_loop::subjects::Transfers;

/// How long a lender tries to get inputs from a borrower that does not answer. Then the job goes back.
const PATIENCE: Duration = Duration::from_secs(15);

/// How often a master looks which partners it has.
const REVIEW_EVERY: Duration = Duration::from_millis(250);

/// How long a lender gets more than one link after the last job with inputs or outputs.
const BUSY_FOR: Duration = Duration::from_secs(60);

/// A master that this one calls.
#[derive(Clone)]
struct Callee {
    address: Address,
    tls: Option<Certificates>,
}

impl Callee {
    fn open(&self, pass: &str) -> io::Result<Link> {
        let fields = format!("File-Pass: {pass}\r\n");
        Link::open(&self.address, self.tls.as_ref(), PATIENCE, &fields)
    }
}

/// The threads that park links at one lender.
#[derive(Default)]
struct Crew {
    wanted: usize,
    working: usize,
}

fn lock(crew: &Mutex<Crew>) -> MutexGuard<'_, Crew> {
    crew.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The links of a master to its partners.
#[derive(Default)]
pub(super) struct Relays {
    /// As a lender, by borrower.
    pools: SortedMap<ServerId, Arc<Pool>>,
    /// As a borrower, by the link for slots.
    crews: SortedMap<LinkId, Arc<Mutex<Crew>>>,
    pub(super) review_at: Time,
    busy_until: Time,
}

impl Relays {
    /// A job with a directory of its own has gone to a lender.
    pub(super) fn note_job(&mut self, now: Time) {
        self.busy_until = now + BUSY_FOR;
    }
}

impl Drop for Relays {
    fn drop(&mut self) {
        self.crews.values().for_each(|crew| lock(crew).wanted = 0);
    }
}

impl Transfers<'_> {
    fn callee(&self, link: LinkId, address: Address) -> Callee {
        let tls = self.access.certificates_for_neighbour(link, &address).unwrap_or_else(|| self.tls_like(Some(link)));
        Callee { address, tls }
    }

    /// The way to a borrower, for a request with its pass. `None` while it is not connected.
    pub(super) fn upstream(&mut self, borrower: &ServerId, pass: String) -> Option<Upstream> {
        let route = self.core.view().slots()?.routes_to_borrowers().find(|route| route.partner == borrower)?;
        let called = route.called.cloned().map(|address| (route.link, address));
        let callee = called.map(|(link, address)| self.callee(link, address));
        let pool = Arc::clone(self.files.relays.pools.entry(borrower.clone()).or_default());
        Some(Upstream { pool, callee, pass, scope: Scope::of(&format!("borrower {borrower}")) })
    }

    /// The pool in which the borrower on this link for slots parks its links.
    pub(super) fn parking(&mut self, link: LinkId) -> Option<Arc<Pool>> {
        let route = self.core.view().slots()?.routes_to_borrowers().find(|route| route.link == link)?;
        Some(Arc::clone(self.files.relays.pools.entry(route.partner.clone()).or_default()))
    }

    /// Parks as many links at each lender as its jobs may need at once, and forgets the partners that have gone.
    pub(super) fn review_relays(&mut self) {
        let relays = &mut self.files.relays;
        relays.review_at = self.scheduler.now + REVIEW_EVERY;
        let Some(slots) = self.core.view().slots().filter(|_| self.access.passes.is_some()) else { return };
        // A request that still waits at a pool must get the links that its borrower parks when it is back.
        relays.pools.retain(|borrower, pool| {
            Arc::strong_count(pool) > 1 || slots.routes_to_borrowers().any(|route| route.partner == borrower)
        });
        let most = if self.scheduler.now < relays.busy_until { MAX_LINKS } else { 1 };
        let mut wanted = SortedMap::new();
        for route in slots.routes_to_lenders() {
            let running = route.running.max(self.files.savers.behind(route.partner.as_str()))
                + self.files.stopped.behind(route.link, self.scheduler.now);
            // An invited neighbour always has one, because opening it may take several slow round trips.
            let count = running.min(most).max(route.is_kept_ready.into());
            if let Some((address, pass)) = route.called.zip(route.pass).filter(|_| count > 0) {
                wanted.insert(route.link, (count, address.clone(), pass.to_owned()));
            }
        }
        for (link, crew) in relays.crews.iter() {
            lock(crew).wanted = wanted.get(link).map_or(0, |(count, ..)| *count);
        }
        relays.crews.retain(|link, crew| wanted.contains_key(link) || lock(crew).working > 0);
        for (link, (count, address, pass)) in wanted {
            let callee = self.callee(link, address);
            let crew = self.files.relays.crews.entry(link).or_default();
            let mut state = lock(crew);
            state.wanted = count;
            while state.working < count {
                let work = (Arc::clone(&self.files.shared), Arc::clone(crew), callee.clone(), pass.clone());
                let thread = std::thread::Builder::new().name("files".into());
                if thread.spawn(move || park(&work.0, &work.1, &work.2, &work.3)).is_err() {
                    break;
                }
                state.working += 1;
            }
        }
    }
}

/// Keeps one link open at a lender and serves it, as long as the crew is not too large.
fn park(shared: &Shared, crew: &Mutex<Crew>, lender: &Callee, pass: &str) {
    let new_pauses = || Backoff::new(Duration::from_millis(5), Duration::from_secs(1));
    let mut pauses = new_pauses();
    loop {
        let mut state = lock(crew);
        if state.working > state.wanted {
            state.working -= 1;
            return;
        }
        drop(state);
        let opened = Instant::now();
        // A lender has no rights here but those of the passes that it shows.
        let served = lender
            .open(pass)
            .and_then(|mut link| link.confirm().and_then(|()| links::serve(shared, link, &Rights::Anonymous)));
        if opened.elapsed() > STALLED / 30 {
            pauses = new_pauses();
        } else if let Err(error) = served {
            log::debug!(target: crate::LOG, "a link for files to {} has ended: {error}", lender.address);
        }
        std::thread::sleep(pauses.fail());
    }
}

/// The way from a lender to the borrower of one guest.
pub(super) struct Upstream {
    pool: Arc<Pool>,
    /// `None`: the borrower parks its links in the pool.
    callee: Option<Callee>,
    pass: String,
    scope: Scope,
}

impl Upstream {
    /// Answers the request of a worker. Returns whether another round of an upload follows.
    pub(super) fn serve(&self, shared: &Shared, request: &Request, worker: &mut Link) -> io::Result<bool> {
        let dial = self.callee.as_ref().map(|callee| |_| callee.open(&self.pass));
        let about = Request { pass: Some(self.pass.clone()), next: request.next, ..Request::default() };
        let ask = |worker: &mut Link, work: &dyn Fn(&Peer<'_>) -> io::Result<Answer>| {
            let dial = dial.as_ref().map(|dial| dial as _);
            let worker = RefCell::new(worker);
            let pulse = &|| worker.borrow_mut().beat();
            // Workers of earlier releases state no size, and take only empty beats.
            let progress = &|bytes: u64| worker.borrow_mut().relayed += if request.bytes > 0 { bytes } else { 0 };
            let done =
                work(&Peer { patience: PATIENCE, progress, ..Peer::new(&self.pool, dial, about.clone(), pulse) });
            // For the worker, only its own link can be cut.
            done.map_err(|error| if is_cut(&error) { io::Error::other(error.to_string()) } else { error })
        };
        match request.action {
            Action::Put => self.forward(request, worker),
            Action::Roots => {
                let answer = ask(worker, &|peer| peer.roots());
                worker.answer(answer).map(|()| false)
            }
            Action::Amend | Action::Variables | Action::Look => {
                worker.answer(Err(io::ErrorKind::PermissionDenied.into())).map(|()| false)
            }
            Action::Start => {
                let answer = ask(worker, &|peer| peer.start());
                worker.answer(answer).map(|()| false)
            }
            Action::Get | Action::Source => {
                let objects = Vec::from_iter(request.objects.iter().map(|(object, _)| *object));
                let pin = shared.store.pin();
                let fetch = |peer: &Peer<'_>| {
                    let pin = pin.as_ref().map_err(|error| io::Error::other(error.to_string()))?;
                    // If its own copy is damaged, the store forgets it, and it is fetched again.
                    let _: Option<io::Result<()>> =
                        objects.first().filter(|_| request.verify).map(|it| shared.store.verify(*it));
                    peer.fetch(&shared.store, self.scope, &objects, pin).map(|()| Answer::default())
                };
                match ask(worker, &fetch) {
                    fetched if request.action == Action::Source => {
                        worker.answer(fetched.and_then(|_| shared.route(request))).map(|()| false)
                    }
                    Ok(_) => worker.answer_with(&request.objects, &mut shared.store.reader()).map(|()| false),
                    Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::FileTooLarge) => {
                        self.forward(request, worker)
                    }
                    Err(error) => worker.answer(Err(error)).map(|()| false),
                }
            }
        }
    }

    /// Passes a request and its answer on, without keeping anything.
    fn forward(&self, request: &Request, worker: &mut Link) -> io::Result<bool> {
        let mut permit = self.pool.permit(request.action, request.bytes);
        with_beats(worker, |pulse| permit.wait(pulse))?;
        let (mut lease, answer) = match self.send(request, worker) {
            Ok(sent) => sent,
            // The worker tries again, and goes on where the borrower is.
            Err(error) => {
                return worker.answer(Err(io::Error::new(ErrorKind::ResourceBusy, error.to_string()))).map(|()| false);
            }
        };
        let has_next_round = answer.as_ref().is_ok_and(|answer| !answer.missing.is_empty());
        worker.send(&answer.unwrap_or_else(|error| Answer::of(&error)))?;
        pass_objects(&mut lease.link, worker)?;
        lease.give_back();
        Ok(has_next_round)
    }

    /// The inner error is the answer of the borrower.
    fn send(&self, request: &Request, worker: &mut Link) -> io::Result<(Lease<'_>, io::Result<Answer>)> {
        let open = self.callee.as_ref().map(|callee| || callee.open(&self.pass));
        let mut lease = with_beats(worker, |pulse| self.pool.take(open.as_ref().map(|open| open as _), pulse))?;
        lease.link.send(&Request { pass: Some(self.pass.clone()), ..request.clone() })?;
        pass_objects(worker, &mut lease.link)?;
        let worker = RefCell::new(worker);
        let beat: Pulse<'_> = &|| worker.borrow_mut().beat();
        match lease.link.read_answer(beat) {
            Err(error) if is_cut(&error) => Err(error),
            answer => Ok((lease, answer)),
        }
    }
}

/// Passes the rest of a message on.
fn pass_objects(from: &mut Link, to: &mut Link) -> io::Result<()> {
    while let Some(part) = from.next_object()? {
        to.send_object(part, Ok(&mut *from))??;
    }
    to.end()
}
