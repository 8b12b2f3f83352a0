//! The side of a link that asks. A request that is cut goes on where it was, on another link.
//!
//! It fails when the master refuses it, when the pulse says so, or after some time without progress.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use mutirao_wire::time::Backoff;

use super::{Action, Answer, Link, Part, Pool, Request, cut, is_cut};
use crate::listing::{self, Listings};
use crate::store::{BATCH_OBJECTS, Folder, Intake, Pin, Scope, Store};
use crate::{Object, Pulse, Pulsing, Source, Tree};

/// Opens a link. Its argument says whether an earlier try has failed.
pub type Dial<'a> = &'a dyn Fn(bool) -> io::Result<Link>;

/// Takes objects that are fetched.
pub trait Sink {
    /// What is wanted next, in this order. It is asked again until it wants nothing.
    fn wanted(&mut self) -> io::Result<Vec<Part>>;
    /// Takes one of them. `InvalidData` says that it does not have its hash; it must then be the first that is wanted.
    fn take(&mut self, part: Part, bytes: &mut dyn Read) -> io::Result<()>;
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
        Peer { pool, dial, about, patience: crate::AWAY, waits_for_room: false, pulse, progress: &|_| {} }
    }

    /// Repeats `exchange` until it succeeds or is given up. It calls its second argument when it has got further.
    fn persist<T>(&self, mut exchange: impl FnMut(&mut Link, &dyn Fn()) -> io::Result<T>) -> io::Result<T> {
        let since = Cell::new(Instant::now());
        let patience = Cell::new(self.patience);
        let has_advanced = || {
            since.set(Instant::now());
            patience.set(if self.patience.is_zero() { crate::AWAY } else { self.patience });
        };
        let mut pauses = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        let mut has_failed = false;
        loop {
            let open = self.dial.map(|dial| move || dial(has_failed));
            let mut is_reused = false;
            let outcome = self.pool.take(open.as_ref().map(|open| open as _), self.pulse).and_then(|mut lease| {
                is_reused = lease.is_reused;
                let outcome = exchange(&mut lease.link, &has_advanced);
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

    fn ask(&self, action: Action) -> io::Result<Answer> {
        let request = Request { action, ..self.about.clone() };
        self.persist(|link, _| {
            link.send(&request).and_then(|()| link.end())?;
            let mut answer = link.read_answer(self.pulse)?;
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
        let mut doubted = None;
        let mut wanted = Some(sink.wanted()?);
        if wanted.as_ref().is_some_and(Vec::is_empty) {
            return Ok(());
        }
        self.persist(|link, has_advanced| {
            loop {
                let objects = wanted.take().map_or_else(|| sink.wanted(), Ok)?;
                let Some((first, _)) = objects.first() else { return Ok(()) };
                let verify = doubted == Some(*first);
                let request = Request { action: Action::Get, objects, verify, ..self.about.clone() };
                link.send(&request).and_then(|()| link.end())?;
                link.read_answer(self.pulse)?;
                let progress = |bytes| {
                    has_advanced();
                    (self.progress)(bytes);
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
        self.get(&mut sink).map(|()| sink.found)
    }

    /// Fetches the objects that a store lacks in this scope. Threads that want the same objects share the work. `pin`
    /// gets them all.
    pub fn fetch(&self, store: &Store, scope: Scope, objects: &[Object], pin: &Pin) -> io::Result<()> {
        pin.add(objects);
        let mut wanted = objects.to_vec();
        loop {
            let claim = store.claim(scope, &mut wanted)?;
            if wanted.is_empty() {
                return Ok(());
            }
            (self.pulse)()?;
            let mut sink = IntoStore { store, scope, objects: &claim.objects, intake: store.intake(scope, pin) };
            let fetched = self.get(&mut sink);
            // What has arrived is kept for the next attempt.
            fetched.and(sink.intake.flush())?;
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
        let request = Request { action: Action::Put, folders, ..self.about.clone() };
        let bytes_of =
            |parts: &[Part]| parts.iter().map(|(object, from)| object.size.saturating_sub(*from)).sum::<u64>();
        let mut last_missing = 0;
        self.persist(|link, has_advanced| {
            let mut parts = Vec::from_iter(first.iter().filter(|object| object.size > 0).map(|object| (*object, 0)));
            let mut repeats = 0;
            loop {
                link.send(&request)?;
                let mut unread = Ok(());
                for (object, from) in &parts {
                    let bytes = source.read(*object, *from);
                    // Only a cut ends the message at once, without sending the rest of the object.
                    let go_on = || (self.pulse)().map_err(cut);
                    unread = link
                        .send_object((*object, *from), bytes.map(|it| Counting(Pulsing(it, &go_on), self.progress)))?;
                    if unread.is_err() {
                        break;
                    }
                }
                link.end()?;
                let answer = link.read_answer(self.pulse).and_then(|answer| link.skip_rest().map(|()| answer));
                let missing = unread.and(answer)?.missing;
                if missing.is_empty() {
                    return Ok(());
                }
                repeats += usize::from(missing == parts);
                if repeats > 2 {
                    return Err(io::Error::other("the master does not keep the files that it is sent"));
                }
                if bytes_of(&missing) != std::mem::replace(&mut last_missing, bytes_of(&missing)) {
                    has_advanced();
                }
                announce(bytes_of(&missing));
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
    store: &'a Store,
    scope: Scope,
    objects: &'a [Object],
    intake: Intake<'a>,
}

impl Sink for IntoStore<'_> {
    fn wanted(&mut self) -> io::Result<Vec<Part>> {
        self.intake.flush()?;
        let missing = self.store.missing(self.scope, self.objects)?;
        self.store.make_room(missing.iter().map(|(object, from)| object.size - from).sum())?;
        Ok(missing)
    }

    fn take(&mut self, (object, from): Part, bytes: &mut dyn Read) -> io::Result<()> {
        self.intake.receive(object, from, bytes)
    }
}
