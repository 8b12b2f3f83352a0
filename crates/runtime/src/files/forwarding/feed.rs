//! Fetches objects from whichever source the master names. Everything blocks.
//!
//! A second thread reports the progress, and learns of a new source. The sink sees each object as one stream, so a
//! change of the source costs neither a byte nor a second hash.

use std::io::{self, ErrorKind, Read};
use std::net::{Shutdown, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use mutirao_files::link::{
    Action, Answer, FetchState, Lease, Link, Part, Peer, Permit, Referral, Request, Route, Sink, bytes_of, is_cut,
};

use super::port::{self, Cache, Port};
use super::tracker::REPORT_EVERY;
use super::{MIN_BYTES, locked};

/// While others are reading, small objects wait in memory for at most this long.
const FLUSH_EVERY: Duration = Duration::from_millis(50);

/// How often a fetch that was cut or damaged is repeated, before the rest comes from the master.
const MAX_RETRIES: u32 = 2;

/// Whether a sink wants enough bytes for forwarding. Fails if the disk has no room for them.
pub(in crate::files) fn is_worthwhile(sink: &mut dyn Sink) -> io::Result<bool> {
    Ok(sink.remaining().map_or_else(|| sink.wanted().map(|parts| bytes_of(&parts)), Ok)? >= MIN_BYTES)
}

/// A worker that fetches into one of its caches.
pub(in crate::files) struct Fetcher<'a> {
    pub(in crate::files) port: &'a Port,
    pub(in crate::files) cache: &'a Cache,
    /// Sends a `SOURCE` to the master, without waiting for one that is away.
    pub(in crate::files) report: &'a (dyn Fn(Request) -> io::Result<Answer> + Sync),
    pub(in crate::files) is_stopped: &'a (dyn Fn() -> bool + Sync),
}

impl Fetcher<'_> {
    /// Fetches until little is left or something fails. The caller gets the rest from the master, and thereby also any
    /// lasting error.
    pub(in crate::files) fn fetch(&self, master: &Peer<'_>, sink: &mut dyn Sink) -> io::Result<()> {
        *locked(&self.cache.filling) += 1;
        let fetched = self.fetch_repeatedly(master, sink);
        *locked(&self.cache.filling) -= 1;
        self.cache.grown.notify_all();
        fetched
    }

    fn fetch_repeatedly(&self, master: &Peer<'_>, sink: &mut dyn Sink) -> io::Result<()> {
        let mut failures = 0;
        while let Some(fed) = self.fetch_once(master, sink)? {
            match fed {
                Ok(()) if is_worthwhile(sink)? => {}
                // The followers keep waiting meanwhile, so the chain survives a restart of the master.
                Err(error) if failures < MAX_RETRIES && (is_cut(&error) || error.kind() == ErrorKind::InvalidData) => {
                    failures += 1
                }
                _ => break,
            }
        }
        (master.pulse)()
    }

    /// Returns how the fetch has ended, or `None` if the master has refused it.
    fn fetch_once(&self, master: &Peer<'_>, sink: &mut dyn Sink) -> io::Result<Option<io::Result<()>>> {
        let mut wanted = sink.wanted()?;
        wanted.retain(|(object, from)| *from < object.size);
        let holder = Some(self.port.holder(self.cache));
        let about = Request { objects: wanted.clone(), bytes: bytes_of(&wanted), holder, ..master.about.clone() };
        let Route { fetch, skipped, source } = match (Peer { about, ..*master }).source() {
            Ok(Answer { route: Some(route), .. }) if route.skipped.len() < wanted.len() => route,
            // The master or the borrower has been away for too long, and asking again would double the wait.
            Err(error) if is_cut(&error) || error.kind() == ErrorKind::Other => return Err(error),
            _ => return Ok(None),
        };
        let covered = wanted.into_iter().enumerate().filter(|(at, _)| skipped.binary_search(at).is_err());
        let parts = &Vec::from_iter(covered.map(|(_, part)| part));
        let steering = &Steering {
            fetcher: self,
            fetch,
            received: AtomicU64::new(0),
            reporting: Mutex::new(()),
            source: Mutex::new((source, None)),
            is_changed: AtomicBool::new(false),
        };
        let fed = thread::scope(|scope| {
            let (_feeding, ended) = bounded(0);
            thread::Builder::new().name("files".into()).spawn_scoped(scope, move || steering.keep_reporting(&ended))?;
            Feed { master, steering, parts, index: 0, position: 0, upstream: None, is_in_object: false }.fill(sink)
        });
        let state = match &fed {
            Ok(()) => FetchState::Complete,
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                log::warn!(target: crate::LOG, "an input has arrived damaged, and is fetched again: {error}");
                FetchState::Damaged
            }
            Err(_) => FetchState::Stopped,
        };
        steering.report(state);
        Ok(Some(fed))
    }
}

/// What the two threads of a fetch share.
struct Steering<'a> {
    fetcher: &'a Fetcher<'a>,
    fetch: u64,
    received: AtomicU64,
    /// Keeps reports in order, so that a failure is never blamed on the next source.
    reporting: Mutex<()>,
    /// The worker to fetch from, and the socket that is being read.
    source: Mutex<(Option<Referral>, Option<TcpStream>)>,
    /// Whether the feed has yet to connect to that source.
    is_changed: AtomicBool,
}

impl Steering<'_> {
    fn keep_reporting(&self, ended: &Receiver<()>) {
        while ended.recv_timeout(REPORT_EVERY) == Err(RecvTimeoutError::Timeout) {
            if (self.fetcher.is_stopped)() {
                return self.steer(None);
            }
            self.report(FetchState::Receiving);
        }
    }

    fn report(&self, state: FetchState) {
        let _reporting = locked(&self.reporting);
        let has_failed = state == FetchState::SourceFailed;
        if has_failed && self.is_changed.load(SeqCst) {
            return;
        }
        let Fetcher { port, cache, report, .. } = self.fetcher;
        let holder = Some(port.holder(cache));
        let bytes = self.received.load(SeqCst);
        if let Ok(Answer { route: Some(route), .. }) =
            report(Request { holder, fetch: Some(self.fetch), state, bytes, ..Request::default() })
        {
            self.steer(route.source);
        }
        if has_failed && !self.is_changed.load(SeqCst) {
            self.steer(None);
        }
    }

    fn steer(&self, next: Option<Referral>) {
        let (source, socket) = &mut *locked(&self.source);
        if source.as_ref().map(|it| it.address) != next.as_ref().map(|it| it.address) {
            self.is_changed.store(true, SeqCst);
            let _: Option<io::Result<()>> = socket.take().map(|socket| socket.shutdown(Shutdown::Both));
        }
        *source = next;
    }
}

enum Upstream<'a> {
    Master { lease: Lease<'a>, _permit: Permit<'a> },
    Worker(Link),
}

impl Upstream<'_> {
    fn link(&mut self) -> &mut Link {
        match self {
            Upstream::Master { lease, .. } => &mut lease.link,
            Upstream::Worker(link) => link,
        }
    }
}

/// Reads the object `index` of `parts`. It fails only if the master does, or the job is stopped.
struct Feed<'a> {
    master: &'a Peer<'a>,
    steering: &'a Steering<'a>,
    parts: &'a [Part],
    index: usize,
    position: u64,
    upstream: Option<Upstream<'a>>,
    /// Whether the line of this object has been read from the upstream.
    is_in_object: bool,
}

impl<'a> Feed<'a> {
    fn fill(mut self, sink: &mut dyn Sink) -> io::Result<()> {
        let cache = self.steering.fetcher.cache;
        let mut flushed = Instant::now();
        for (index, part) in self.parts.iter().enumerate() {
            let is_due = flushed.elapsed() >= FLUSH_EVERY && cache.readers.load(SeqCst) > 0;
            if is_due || part.0.size >= mutirao_files::LARGE {
                sink.flush()?;
                flushed = Instant::now();
            }
            self.index = index;
            self.position = part.1;
            self.is_in_object = false;
            sink.take(*part, &mut self)?;
            // A sink does not read an object that it has got in another way meanwhile.
            io::copy(&mut self, &mut io::sink())?;
        }
        sink.flush()?;
        cache.grown.notify_all();
        if let Some(Upstream::Master { mut lease, .. }) = self.upstream {
            lease.link.skip_rest()?;
            lease.give_back();
        }
        Ok(())
    }

    /// Requests the rest from the current source. `None` if that is a worker that fails.
    fn connect(&self) -> io::Result<Option<Upstream<'a>>> {
        let source = {
            let source = locked(&self.steering.source);
            self.steering.is_changed.store(false, SeqCst);
            source.0.clone()
        };
        let mut objects = self.parts[self.index..].to_vec();
        objects[0].1 = self.position;
        match source {
            Some(worker) => Ok(self.ask_worker(&worker, objects).map(Upstream::Worker).inspect_err(|error| {
                log::info!(target: crate::LOG, "cannot fetch inputs from the worker at {}: {error}", worker.address);
            }).ok()),
            None => self.ask_master(objects).map(Some),
        }
    }

    fn ask_worker(&self, worker: &Referral, objects: Vec<Part>) -> io::Result<Link> {
        let (mut link, socket) = port::connect(worker)?;
        locked(&self.steering.source).1 = Some(socket);
        if self.steering.is_changed.load(SeqCst) {
            return Err(io::Error::other("the master has chosen another source"));
        }
        let received = self.parts[..self.index].iter().map(|(object, _)| *object).collect();
        let ticket = Some(worker.ticket.clone());
        self.ask(&mut link, &Request { action: Action::Get, objects, received, ticket, ..Request::default() })?;
        Ok(link)
    }

    fn ask_master(&self, objects: Vec<Part>) -> io::Result<Upstream<'a>> {
        let Peer { pool, dial, about, pulse, .. } = self.master;
        let bytes = bytes_of(&objects);
        let request =
            Request { action: Action::Get, objects, bytes, fetch: Some(self.steering.fetch), ..about.clone() };
        let mut permit = pool.permit(Action::Get, bytes);
        permit.wait(pulse)?;
        let open = dial.map(|dial| move || dial(false));
        loop {
            let mut lease = pool.take(open.as_ref().map(|open| open as _), pulse)?;
            match self.ask(&mut lease.link, &request) {
                Err(error) if is_cut(&error) && lease.is_reused => {}
                asked => return asked.map(|()| Upstream::Master { lease, _permit: permit }),
            }
        }
    }

    fn ask(&self, link: &mut Link, request: &Request) -> io::Result<()> {
        link.send(request)?;
        link.end()?;
        link.read_answer(self.master.pulse).map(drop)
    }

    /// `None` if the source is a worker that fails.
    fn read_upstream(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        if self.upstream.is_none() || self.steering.is_changed.load(SeqCst) {
            // The old source must stop sending while the new one is called.
            self.upstream = None;
            self.is_in_object = false;
            self.upstream = self.connect()?;
        }
        let Some(upstream) = &mut self.upstream else { return Ok(None) };
        let part = (self.parts[self.index].0, self.position);
        let link = upstream.link();
        let next = if std::mem::replace(&mut self.is_in_object, true) { Ok(Some(part)) } else { link.next_object() };
        let wrong = || io::Error::other("the source has sent another object");
        match next.and_then(|next| if next == Some(part) { link.read(buffer) } else { Err(wrong()) }) {
            Err(error) if error.kind() != ErrorKind::Interrupted && matches!(upstream, Upstream::Worker(_)) => Ok(None),
            read => read.map(Some),
        }
    }
}

impl Read for Feed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // The sink has stored the previous piece by now.
        self.steering.fetcher.cache.grown.notify_all();
        if self.position == self.parts[self.index].0.size {
            return Ok(0);
        }
        loop {
            (self.master.pulse)()?;
            if let Some(count) = self.read_upstream(buffer)? {
                self.position += count as u64;
                self.steering.received.fetch_add(count as u64, SeqCst);
                (self.master.progress)(count as u64);
                return Ok(count);
            }
            self.upstream = None;
            self.steering.report(FetchState::SourceFailed);
        }
    }
}
