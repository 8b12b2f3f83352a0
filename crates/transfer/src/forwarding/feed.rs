//! Downloads objects on a worker from the source that the master assigns: another worker or the master itself. All
//! functions here block.
//!
//! A second thread reports progress and receives changes of source. The sink sees each object as a single stream, so
//! nothing is downloaded or hashed twice when the source changes.
//!
//! The *sink* is the `ObjectSink` that says which objects are wanted, and stores them.

use std::io::{self, ErrorKind, Read};
use std::net::{Shutdown, TcpStream};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, bounded};
use mutirao_files::link::{
    BulkPermit, FetchRoute, ForwardedFetchState, ForwarderReferral, LinkAction, LinkAnswer, LinkRequest, ObjectPart,
    ObjectSink, PooledLink, TransferLink, TransferPeer, is_disconnect, parts_size,
};

use super::port::{self, ForwardCache, ForwardPort};
use super::tracker::REPORT_INTERVAL;
use super::{MIN_BYTES, locked};

/// The maximum time for which small downloaded objects stay buffered in memory while other workers are downloading from
/// this worker's cache.
const FLUSH_INTERVAL: Duration = Duration::from_millis(50);

/// How many times an interrupted or corrupt fetch is retried before the rest comes from the master.
const MAX_RETRIES: u32 = 2;

/// Whether enough bytes remain to be downloaded to make fetching them from another worker worthwhile. Fails if they do
/// not fit on the disk.
pub(crate) fn is_worthwhile(sink: &mut dyn ObjectSink) -> io::Result<bool> {
    Ok(sink.remaining().map_or_else(|| sink.wanted().map(|parts| parts_size(&parts)), Ok)? >= MIN_BYTES)
}

/// Downloads objects into one of a worker's caches.
pub(crate) struct Fetcher<'a> {
    pub(crate) port: &'a ForwardPort,
    pub(crate) cache: &'a ForwardCache,
    /// Sends a `SOURCE` request to the master, without waiting if the master is unreachable.
    pub(crate) report: &'a (dyn Fn(LinkRequest) -> io::Result<LinkAnswer> + Sync),
    pub(crate) is_stopped: &'a (dyn Fn() -> bool + Sync),
}

impl Fetcher<'_> {
    /// Fetches until little remains or an error occurs. The caller then fetches the rest from the master, which
    /// surfaces any persistent error.
    pub(crate) fn fetch(&self, master: &TransferPeer<'_>, sink: &mut dyn ObjectSink) -> io::Result<()> {
        *locked(&self.cache.writers) += 1;
        let fetched = self.fetch_with_retries(master, sink);
        *locked(&self.cache.writers) -= 1;
        self.cache.grown.notify_all();
        fetched
    }

    fn fetch_with_retries(&self, master: &TransferPeer<'_>, sink: &mut dyn ObjectSink) -> io::Result<()> {
        let mut failures = 0;
        while let Some(outcome) = self.fetch_once(master, sink)? {
            match outcome {
                Ok(()) if is_worthwhile(sink)? => {}
                // Retry instead of giving up. The workers that download from this one keep waiting meanwhile, so the
                // chain of forwarding workers survives a restart of the master.
                Err(error)
                    if failures < MAX_RETRIES && (is_disconnect(&error) || error.kind() == ErrorKind::InvalidData) =>
                {
                    failures += 1
                }
                _ => break,
            }
        }
        (master.keepalive)()
    }

    /// Asks the master for a source, and downloads from it. Returns the result of the download, or `None` if the master
    /// declined to assign a source.
    fn fetch_once(&self, master: &TransferPeer<'_>, sink: &mut dyn ObjectSink) -> io::Result<Option<io::Result<()>>> {
        let mut wanted = sink.wanted()?;
        wanted.retain(|(object, from)| *from < object.size);
        let forwarder = Some(self.port.forwarder_info(self.cache));
        let template =
            LinkRequest { objects: wanted.clone(), bytes: parts_size(&wanted), forwarder, ..master.template.clone() };
        let FetchRoute { fetch, skipped, source } = match (TransferPeer { template, ..*master }).source() {
            Ok(LinkAnswer { route: Some(route), .. }) if route.skipped.len() < wanted.len() => route,
            // The request to the master, or through it to a guest job's own master, has already timed out. Return the
            // error, because falling back to a direct download would double the wait.
            Err(error) if is_disconnect(&error) || error.kind() == ErrorKind::Other => return Err(error),
            _ => return Ok(None),
        };
        let covered = wanted.into_iter().enumerate().filter(|(at, _)| skipped.binary_search(at).is_err());
        let parts = &Vec::from_iter(covered.map(|(_, part)| part));
        let control = &FetchControl {
            fetcher: self,
            fetch,
            received: AtomicU64::new(0),
            reporting: Mutex::new(()),
            source: Mutex::new((source, None)),
            is_changed: AtomicBool::new(false),
        };
        let outcome = thread::scope(|scope| {
            let (_feeding, ended) = bounded(0);
            thread::Builder::new().name("files".into()).spawn_scoped(scope, move || control.report_loop(&ended))?;
            ObjectFeed { master, control, parts, index: 0, position: 0, upstream: None, has_read_header: false }
                .fill(sink)
        });
        let state = match &outcome {
            Ok(()) => ForwardedFetchState::Complete,
            Err(error) if error.kind() == ErrorKind::InvalidData => {
                log::warn!(target: crate::LOG, "an input file arrived damaged; fetching it again: {error}");
                ForwardedFetchState::Damaged
            }
            Err(_) => ForwardedFetchState::Stopped,
        };
        control.report(state);
        Ok(Some(outcome))
    }
}

/// The state shared by the reading and the reporting thread of a fetch.
struct FetchControl<'a> {
    fetcher: &'a Fetcher<'a>,
    fetch: u64,
    received: AtomicU64,
    /// Held while reporting to the master, to keep the reports in order. Otherwise one source's failure could be blamed
    /// on the next source.
    reporting: Mutex<()>,
    /// The worker to fetch from, and the socket that is being read.
    source: Mutex<(Option<ForwarderReferral>, Option<TcpStream>)>,
    /// Whether `source` has changed, and the reading thread has not connected to it yet.
    is_changed: AtomicBool,
}

impl FetchControl<'_> {
    fn report_loop(&self, ended: &Receiver<()>) {
        while ended.recv_timeout(REPORT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if (self.fetcher.is_stopped)() {
                return self.set_source(None);
            }
            self.report(ForwardedFetchState::Receiving);
        }
    }

    fn report(&self, state: ForwardedFetchState) {
        let _reporting = locked(&self.reporting);
        let has_failed = state == ForwardedFetchState::SourceFailed;
        if has_failed && self.is_changed.load(SeqCst) {
            return;
        }
        let Fetcher { port, cache, report, .. } = self.fetcher;
        let forwarder = Some(port.forwarder_info(cache));
        let bytes = self.received.load(SeqCst);
        if let Ok(LinkAnswer { route: Some(route), .. }) =
            report(LinkRequest { forwarder, fetch: Some(self.fetch), state, bytes, ..LinkRequest::default() })
        {
            self.set_source(route.source);
        }
        if has_failed && !self.is_changed.load(SeqCst) {
            self.set_source(None);
        }
    }

    fn set_source(&self, next: Option<ForwarderReferral>) {
        let (source, socket) = &mut *locked(&self.source);
        if source.as_ref().map(|it| it.address) != next.as_ref().map(|it| it.address) {
            self.is_changed.store(true, SeqCst);
            let _: Option<io::Result<()>> = socket.take().map(|socket| socket.shutdown(Shutdown::Both));
        }
        *source = next;
    }
}

enum FeedSource<'a> {
    Master { pooled: PooledLink<'a>, _permit: BulkPermit<'a> },
    Worker(TransferLink),
}

impl FeedSource<'_> {
    fn link(&mut self) -> &mut TransferLink {
        match self {
            FeedSource::Master { pooled, .. } => &mut pooled.link,
            FeedSource::Worker(link) => link,
        }
    }
}

/// A reader for the object at `parts[index]` that fails over between sources. It fails only if the master fails or the
/// job is stopped.
struct ObjectFeed<'a> {
    master: &'a TransferPeer<'a>,
    control: &'a FetchControl<'a>,
    parts: &'a [ObjectPart],
    index: usize,
    position: u64,
    upstream: Option<FeedSource<'a>>,
    /// Whether the current object's header line has been read from upstream.
    has_read_header: bool,
}

impl<'a> ObjectFeed<'a> {
    fn fill(mut self, sink: &mut dyn ObjectSink) -> io::Result<()> {
        let cache = self.control.fetcher.cache;
        let mut flushed = Instant::now();
        for (index, part) in self.parts.iter().enumerate() {
            let is_due = flushed.elapsed() >= FLUSH_INTERVAL && cache.readers.load(SeqCst) > 0;
            if is_due || part.0.size >= mutirao_files::LARGE_BYTES {
                sink.flush()?;
                flushed = Instant::now();
            }
            self.index = index;
            self.position = part.1;
            self.has_read_header = false;
            sink.receive(*part, &mut self)?;
            // Skip any unread bytes: the sink ignores an object that it has meanwhile obtained elsewhere.
            io::copy(&mut self, &mut io::sink())?;
        }
        sink.flush()?;
        cache.grown.notify_all();
        if let Some(FeedSource::Master { mut pooled, .. }) = self.upstream {
            pooled.link.skip_rest()?;
            pooled.release();
        }
        Ok(())
    }

    /// Requests the remaining objects from the current source. Returns `None` if the source is a worker and the request
    /// fails.
    fn connect(&self) -> io::Result<Option<FeedSource<'a>>> {
        let source = {
            let source = locked(&self.control.source);
            self.control.is_changed.store(false, SeqCst);
            source.0.clone()
        };
        let mut objects = self.parts[self.index..].to_vec();
        objects[0].1 = self.position;
        match source {
            Some(worker) => Ok(self.request_from_worker(&worker, objects).map(FeedSource::Worker).inspect_err(|error| {
                log::info!(target: crate::LOG, "cannot fetch inputs from the worker at {}: {error}", worker.address);
            }).ok()),
            None => self.request_from_master(objects).map(Some),
        }
    }

    fn request_from_worker(&self, worker: &ForwarderReferral, objects: Vec<ObjectPart>) -> io::Result<TransferLink> {
        let (mut link, socket) = port::connect(worker)?;
        locked(&self.control.source).1 = Some(socket);
        if self.control.is_changed.load(SeqCst) {
            return Err(io::Error::other("the master chose another source for the input files"));
        }
        let received = self.parts[..self.index].iter().map(|(object, _)| *object).collect();
        let ticket = Some(worker.ticket.clone());
        self.send_request(
            &mut link,
            &LinkRequest { action: LinkAction::Get, objects, received, ticket, ..LinkRequest::default() },
        )?;
        Ok(link)
    }

    fn request_from_master(&self, objects: Vec<ObjectPart>) -> io::Result<FeedSource<'a>> {
        let TransferPeer { pool, connect, template, keepalive, .. } = self.master;
        let bytes = parts_size(&objects);
        let request = LinkRequest {
            action: LinkAction::Get,
            objects,
            bytes,
            fetch: Some(self.control.fetch),
            ..template.clone()
        };
        let mut permit = pool.permit(LinkAction::Get, bytes);
        permit.wait(keepalive)?;
        let open = connect.map(|connect| move || connect(false));
        loop {
            let mut pooled = pool.acquire(open.as_ref().map(|open| open as _), keepalive)?;
            match self.send_request(&mut pooled.link, &request) {
                Err(error) if is_disconnect(&error) && pooled.is_reused => {}
                asked => return asked.map(|()| FeedSource::Master { pooled, _permit: permit }),
            }
        }
    }

    fn send_request(&self, link: &mut TransferLink, request: &LinkRequest) -> io::Result<()> {
        link.send(request)?;
        link.end()?;
        link.read_answer(self.master.keepalive).map(drop)
    }

    /// Reads from the current source, connecting first if necessary. Returns `None` if the source is a worker and has
    /// failed.
    fn read_upstream(&mut self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        if self.upstream.is_none() || self.control.is_changed.load(SeqCst) {
            // Close the old connection first, so that the old source stops sending while this worker connects to the
            // new one.
            self.upstream = None;
            self.has_read_header = false;
            self.upstream = self.connect()?;
        }
        let Some(upstream) = &mut self.upstream else { return Ok(None) };
        let part = (self.parts[self.index].0, self.position);
        let link = upstream.link();
        let next = if std::mem::replace(&mut self.has_read_header, true) { Ok(Some(part)) } else { link.next_object() };
        let wrong = || io::Error::other("the source sent a different file from the one requested");
        match next.and_then(|next| if next == Some(part) { link.read(buffer) } else { Err(wrong()) }) {
            Err(error) if error.kind() != ErrorKind::Interrupted && matches!(upstream, FeedSource::Worker(_)) => {
                Ok(None)
            }
            read => read.map(Some),
        }
    }
}

impl Read for ObjectFeed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        // The sink has stored the previous chunk by now, so wake the cache's readers.
        self.control.fetcher.cache.grown.notify_all();
        if self.position == self.parts[self.index].0.size {
            return Ok(0);
        }
        loop {
            (self.master.keepalive)()?;
            if let Some(count) = self.read_upstream(buffer)? {
                self.position += count as u64;
                self.control.received.fetch_add(count as u64, SeqCst);
                (self.master.progress)(count as u64);
                return Ok(count);
            }
            self.upstream = None;
            self.control.report(ForwardedFetchState::SourceFailed);
        }
    }
}
