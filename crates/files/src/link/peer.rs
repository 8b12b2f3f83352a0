//! The side of a link that asks. A request that is cut goes on where it was, on another link.
//!
//! It fails when the master refuses it, when the pulse says so, or after some time without progress. Bytes in
//! either direction are progress, and so is waiting for a turn, here or at the master.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use mutirao_wire::time::Backoff;

use super::{Action, Answer, Link, Part, Permit, Pool, Request, bytes_of, cut, is_cut};
use crate::listing::{self, Listings};
use crate::store::{BATCH_OBJECTS, Folder, Intake, Pin, Scope, Store};
use crate::{LARGE, Object, Pulse, Pulsing, Source, Tree};

/// Opens a link. Its argument says whether an earlier try has failed.
pub type Dial<'a> = &'a dyn Fn(bool) -> io::Result<Link>;

/// Fetches what a sink wants with the help of other workers. It may leave any part of that to the caller.
pub type Forwarded<'a> = &'a dyn Fn(&Peer<'_>, &mut dyn Sink) -> io::Result<()>;

/// A thread claims no further objects once it has this many bytes, so that others can share the work.
const CLAIM_BYTES: u64 = 64 << 20;

/// The same with forwarding, where a fetch must last long enough to reveal a slow source.
const FORWARDED_CLAIM_BYTES: u64 = 4 << 30;

/// Takes objects that are fetched.
pub trait Sink {
    /// What is wanted next, in this order. It is asked again until it wants nothing.
    fn wanted(&mut self) -> io::Result<Vec<Part>>;
    /// Takes one of them. `InvalidData` says that it does not have its hash, and is still wanted. They come in order,
    /// but [`Forwarded`] may skip some.
    fn take(&mut self, part: Part, bytes: &mut dyn Read) -> io::Result<()>;
    /// How many bytes it still wants in all, if it knows that.
    fn remaining(&self) -> Option<u64> {
        None
    }
    /// Makes the objects that it has taken readable for other threads.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A master, as one thread sees it for one task.
pub struct Peer<'a> {
    pub pool: &'a Pool,
    /// `None`: the master parks links in the pool.
    pub dial: Option<Dial<'a>>,
    /// What all requests say about their subject, such as a pass.
    pub about: Request,
    /// How long the master may be unreachable. With zero, only a master that has answered before is waited for.
    pub patience: Duration,
    /// Whether to wait until the master has room, instead of failing.
    pub waits_for_room: bool,
    pub pulse: Pulse<'a>,
    /// Gets the number of bytes that have moved since its last call.
    pub progress: &'a dyn Fn(u64),
    /// Gets the number of bytes that are still to move, whenever they are counted.
    pub remaining: &'a dyn Fn(u64),
    pub forwarded: Option<Forwarded<'a>>,
}

/// Counts the bytes that are read.
struct Counting<'a, R>(R, &'a dyn Fn(u64));

impl<R: Read> Read for Counting<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| (self.1)(*count as u64))
    }
}

impl<'a> Peer<'a> {
    /// A peer that waits for [`crate::AWAY`], and reports no progress.
    pub fn new(pool: &'a Pool, dial: Option<Dial<'a>>, about: Request, pulse: Pulse<'a>) -> Peer<'a> {
        Peer {
            pool,
            dial,
            about,
            patience: crate::AWAY,
            waits_for_room: false,
            pulse,
            progress: &|_| {},
            remaining: &|_| {},
            forwarded: None,
        }
    }

    /// Repeats `exchange` until it succeeds or is given up. It calls its second argument when it has got further.
    fn persist<T>(
        &self,
        mut permit: Permit<'_>,
        mut exchange: impl FnMut(&mut Link, &dyn Fn(), &mut Permit<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let since = Cell::new(Instant::now());
        let patience = Cell::new(self.patience);
        let has_advanced = || {
            since.set(Instant::now());
            patience.set(if self.patience.is_zero() { crate::AWAY } else { self.patience });
        };
        let mut pauses = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        let mut has_failed = false;
        loop {
            if permit.wait(self.pulse)? {
                since.set(Instant::now());
            }
            let open = self.dial.map(|dial| move || dial(has_failed));
            let mut is_reused = false;
            let outcome = self.pool.take(open.as_ref().map(|open| open as _), self.pulse).and_then(|mut lease| {
                is_reused = lease.is_reused;
                let outcome = exchange(&mut lease.link, &has_advanced, &mut permit);
                if !outcome.as_ref().is_err_and(is_cut) {
                    lease.give_back();
                }
                outcome
            });
            let Err(error) = outcome else { return outcome };
            (self.pulse)()?;
            match error.kind() {
                ErrorKind::ResourceBusy => has_advanced(),
                ErrorKind::StorageFull if self.waits_for_room => has_advanced(),
                _ if is_cut(&error) && is_reused => continue,
                _ if is_cut(&error) && since.get().elapsed() < patience.get() => has_failed = true,
                _ => return Err(error),
            }
            std::thread::sleep(pauses.fail());
        }
    }

    /// Asks for the roots.
    pub fn roots(&self) -> io::Result<Answer> {
        self.ask(Action::Roots)
    }

    /// Fails unless the attempt of the pass may start.
    pub fn start(&self) -> io::Result<Answer> {
        self.ask(Action::Start)
    }

    /// Has the set of an amendment made.
    pub fn amend(&self) -> io::Result<Answer> {
        self.ask(Action::Amend)
    }

    /// Stores or fetches inherited environment variables.
    pub fn variables(&self) -> io::Result<Answer> {
        self.ask(Action::Variables)
    }

    /// Lists or reads the files of a running job.
    pub fn look(&self) -> io::Result<Answer> {
        self.ask(Action::Look)
    }

    /// Asks where to fetch objects, or reports on such a fetch. A lender first gets them from its borrower.
    pub fn source(&self) -> io::Result<Answer> {
        self.ask(Action::Source)
    }

    fn ask(&self, action: Action) -> io::Result<Answer> {
        let request = Request { action, ..self.about.clone() };
        self.persist(self.pool.permit(action, bytes_of(&request.objects)), |link, _, _| {
            link.send(&request).and_then(|()| link.end())?;
            let mut answer = link.read_relayed_answer(&|relayed| {
                (self.progress)(relayed);
                (self.pulse)()
            })?;
            if action == Action::Look && link.next_object()?.is_some() {
                Pulsing(&mut *link, self.pulse).take(crate::live::CHUNK).read_to_end(&mut answer.data)?;
            }
            link.skip_rest().map(|()| answer)
        })
    }

    /// Asks for the roots until no newer checkpoint is on its way. The link is free in between, because that may need it.
    pub fn newest_roots(&self) -> io::Result<Answer> {
        let mut pauses = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));
        loop {
            let answer = self.roots()?;
            if !answer.wait {
                return Ok(answer);
            }
            (self.pulse)()?;
            std::thread::sleep(pauses.fail());
        }
    }

    /// Fetches objects until the sink wants no more.
    pub fn get(&self, sink: &mut dyn Sink) -> io::Result<()> {
        if let Some(bytes) = sink.remaining() {
            (self.remaining)(bytes);
        }
        self.forwarded.map_or(Ok(()), |forwarded| forwarded(self, sink))?;
        self.get_from_master(sink)
    }

    fn get_from_master(&self, sink: &mut dyn Sink) -> io::Result<()> {
        let mut doubted = None;
        let mut wanted = Some(sink.wanted()?);
        if wanted.as_ref().is_some_and(Vec::is_empty) {
            return Ok(());
        }
        let permit = self.pool.permit(Action::Get, wanted.as_deref().map_or(0, bytes_of));
        self.persist(permit, |link, has_advanced, permit| {
            loop {
                let objects = wanted.take().map_or_else(|| sink.wanted(), Ok)?;
                let Some((first, _)) = objects.first() else { return Ok(()) };
                let verify = doubted == Some(*first);
                let bytes = bytes_of(&objects);
                permit.cover(bytes)?;
                let request = Request { action: Action::Get, objects, verify, bytes, ..self.about.clone() };
                link.send(&request).and_then(|()| link.end())?;
                // Bytes that were counted on their way to a lender do not count again when they arrive here.
                let counted = Cell::new(0_u64);
                link.read_relayed_answer(&|relayed| {
                    has_advanced();
                    counted.set(counted.get().saturating_add(relayed));
                    (self.progress)(relayed);
                    (self.pulse)()
                })?;
                let progress = |bytes: u64| {
                    has_advanced();
                    (self.progress)(bytes.saturating_sub(counted.get()));
                    counted.set(counted.get().saturating_sub(bytes));
                };
                for part in request.objects {
                    if link.next_object()? != Some(part) {
                        return Err(io::Error::other("the master has sent something else than it was asked for"));
                    }
                    match sink.take(part, &mut Counting(Pulsing(&mut *link, self.pulse), &progress)) {
                        Err(error) if error.kind() == ErrorKind::InvalidData && doubted != Some(part.0) => {
                            doubted = Some(part.0);
                            break;
                        }
                        taken => taken?,
                    }
                }
                link.skip_rest()?;
            }
        })
    }

    /// Fetches listings into memory.
    pub fn load(&self, listings: &[Object]) -> io::Result<Listings> {
        let mut sink = InMemory { wanted: listings.iter().copied().collect(), found: Listings::new() };
        self.get_from_master(&mut sink).map(|()| sink.found)
    }

    /// Fetches the objects that a store lacks in this scope. Threads that want the same objects share the work. `pin`
    /// gets them all.
    pub fn fetch(&self, store: &Store, scope: Scope, objects: &[Object], pin: &Pin) -> io::Result<()> {
        pin.add(objects);
        // In one claim with a large object, a script that other jobs need too would arrive only with that.
        let (small, large): (Vec<_>, Vec<_>) = objects.iter().copied().partition(|object| object.size < 4 * LARGE);
        let mut groups = [small, large].into_iter().filter(|group| !group.is_empty());
        groups.try_for_each(|group| self.fetch_group(store, scope, group, pin))
    }

    fn fetch_group(&self, store: &Store, scope: Scope, mut wanted: Vec<Object>, pin: &Pin) -> io::Result<()> {
        let max_bytes = if self.forwarded.is_some() { FORWARDED_CLAIM_BYTES } else { CLAIM_BYTES };
        loop {
            let claim = store.claim(scope, &mut wanted, max_bytes)?;
            let arriving = self.pool.arriving().clone();
            let parts = wanted.iter().map(|object| (*object, arriving.get(&(scope, *object)).copied().unwrap_or(0)));
            (self.remaining)(bytes_of(&Vec::from_iter(parts)));
            if wanted.is_empty() {
                return Ok(());
            }
            (self.pulse)()?;
            let intake = store.intake(scope, pin);
            let mut sink = IntoStore { pool: self.pool, store, scope, objects: &claim.objects, intake };
            let fetched = self.get(&mut sink);
            // What has arrived is kept for the next attempt.
            let flushed = sink.intake.flush();
            self.pool.arriving().retain(|(of, object), _| *of != scope || !claim.objects.contains(object));
            fetched.and(flushed)?;
        }
    }

    /// Fetches the listings of a tree with at most `most` entries into a store, and reads it.
    pub fn fetch_tree(&self, store: &Store, scope: Scope, root: Object, most: usize) -> io::Result<Tree> {
        let pin = store.pin()?;
        listing::read(root, most, &mut |level| {
            let load = || self.fetch(store, scope, level, &pin).and_then(|()| store.reader().load_all(level));
            // The store forgets a listing that it finds damaged.
            load().or_else(|error| if error.kind() == ErrorKind::InvalidData { load() } else { Err(error) })
        })
    }

    /// Uploads what the master lacks of some folders, and returns when they are stored. `first`: objects that are sent
    /// without asking, to save a round trip. `announce` gets the bytes that each further round has to send.
    pub fn put(
        &self,
        folders: Vec<Folder>,
        first: &[Object],
        source: &mut dyn Source,
        announce: &dyn Fn(u64),
    ) -> io::Result<()> {
        let mut request = Request { action: Action::Put, folders, ..self.about.clone() };
        let mut last_missing = 0;
        self.persist(self.pool.permit(Action::Put, 0), |link, has_advanced, permit| {
            let mut parts = Vec::from_iter(first.iter().filter(|object| object.size > 0).map(|object| (*object, 0)));
            let mut repeats = 0;
            // Sending the same bytes again is no progress, or a master that always cuts them would never be given up.
            let mut is_new = false;
            loop {
                request.bytes = bytes_of(&parts);
                permit.cover(request.bytes)?;
                if is_new {
                    last_missing = request.bytes;
                }
                let pulse = move || {
                    if is_new {
                        has_advanced();
                    }
                    (self.pulse)()
                };
                link.send(&request)?;
                let mut unread = Ok(());
                for (object, from) in &parts {
                    let bytes = source.read(*object, *from);
                    // Only a cut ends the message at once, without sending the rest of the object.
                    let go_on = || pulse().map_err(cut);
                    unread = link
                        .send_object((*object, *from), bytes.map(|it| Counting(Pulsing(it, &go_on), self.progress)))?;
                    if unread.is_err() {
                        break;
                    }
                }
                link.end()?;
                let answer = link.read_answer(&pulse).and_then(|answer| link.skip_rest().map(|()| answer));
                let missing = unread.and(answer)?.missing;
                if missing.is_empty() {
                    return Ok(());
                }
                repeats += usize::from(missing == parts);
                if repeats > 2 {
                    return Err(io::Error::other("the master does not keep the files that it is sent"));
                }
                is_new = bytes_of(&missing) != last_missing;
                if is_new {
                    has_advanced();
                }
                announce(bytes_of(&missing));
                (self.remaining)(bytes_of(&missing));
                parts = missing;
            }
        })
    }
}

struct InMemory {
    wanted: VecDeque<Object>,
    found: Listings,
}

impl Sink for InMemory {
    fn wanted(&mut self) -> io::Result<Vec<Part>> {
        Ok(self.wanted.iter().take(BATCH_OBJECTS).map(|object| (*object, 0)).collect())
    }

    fn take(&mut self, (object, _): Part, bytes: &mut dyn Read) -> io::Result<()> {
        let mut content = Vec::new();
        bytes.read_to_end(&mut content)?;
        object.check(Object::of(&content))?;
        self.found.insert(object, content);
        self.wanted.pop_front();
        Ok(())
    }
}

struct IntoStore<'a> {
    pool: &'a Pool,
    store: &'a Store,
    scope: Scope,
    objects: &'a [Object],
    intake: Intake<'a>,
}

impl Sink for IntoStore<'_> {
    fn flush(&mut self) -> io::Result<()> {
        self.intake.flush()
    }

    fn wanted(&mut self) -> io::Result<Vec<Part>> {
        self.intake.flush()?;
        let missing = self.store.missing(self.scope, self.objects)?;
        self.store.make_room(missing.iter().map(|(object, from)| object.size - from).sum())?;
        Ok(missing)
    }

    fn take(&mut self, (object, from): Part, bytes: &mut dyn Read) -> io::Result<()> {
        let pool = self.pool;
        let key = (self.scope, object);
        let arrived = Cell::new(from);
        let count = |count: u64| {
            arrived.set(arrived.get() + count);
            if object.size >= LARGE {
                pool.arriving().insert(key, arrived.get());
            }
        };
        self.intake.receive(object, from, &mut Counting(bytes, &count))
    }
}
