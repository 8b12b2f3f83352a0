//! Sends file transfer requests to a master over links, and resumes an interrupted request on another link.
//!
//! A request fails when the master refuses it, when the keepalive callback fails, or after a timeout without progress.
//! Bytes in either direction count as progress, and so does queueing, here or at the master.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read};
use std::time::{Duration, Instant};

use mutirao_wire::time::Backoff;

use super::{
    BulkPermit, LinkAction, LinkAnswer, LinkPool, LinkRequest, ObjectPart, TransferLink, disconnect_error,
    is_disconnect, parts_size,
};
use crate::listing::{self, ListingMap};
use crate::store::{AccessScope, BATCH_OBJECTS, Folder, ObjectPin, ObjectStore, StoreWriter};
use crate::{KeepaliveFn, KeepaliveReader, LARGE_BYTES, Object, ObjectSource, Tree};

/// A callback that opens a link. Its argument says whether an earlier attempt has failed.
pub type ConnectFn<'a> = &'a dyn Fn(bool) -> io::Result<TransferLink>;

/// Fetches the objects that a sink wants from other workers. It may leave any of them to the caller.
pub type ForwardedFetchFn<'a> = &'a dyn Fn(&TransferPeer<'_>, &mut dyn ObjectSink) -> io::Result<()>;

/// A thread stops claiming objects once it has claimed this many bytes, so that other threads can share the work.
const CLAIM_BYTES: u64 = 64 << 20;

/// Replaces `CLAIM_BYTES` when workers fetch objects from each other. It is larger, because a fetch must last long
/// enough to detect that the sending worker is slow.
const FORWARDED_CLAIM_BYTES: u64 = 4 << 30;

/// Receives fetched objects.
pub trait ObjectSink {
    /// The objects to fetch next, in order. Called repeatedly until it returns none.
    fn wanted(&mut self) -> io::Result<Vec<ObjectPart>>;
    /// Receives one wanted object. `InvalidData` means that it does not match its hash and is still wanted. Objects
    /// arrive in order, but [`ForwardedFetchFn`] may skip some.
    fn receive(&mut self, part: ObjectPart, bytes: &mut dyn Read) -> io::Result<()>;
    /// The total number of bytes still wanted, if known.
    fn remaining(&self) -> Option<u64> {
        None
    }
    /// Makes the received objects readable for other threads.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// One thread's handle for sending transfer requests to a master.
pub struct TransferPeer<'a> {
    pub pool: &'a LinkPool,
    /// Opens a link. `None` if this side cannot connect, so the master opens the links, which are then added to the
    /// pool.
    pub connect: Option<ConnectFn<'a>>,
    /// The fields that all requests share, such as the transfer token.
    pub template: LinkRequest,
    /// How long to keep retrying while the master is unreachable. If zero, a request fails at once, unless the master
    /// has already responded to it, in which case `RECONNECT_TIMEOUT` applies.
    pub timeout: Duration,
    /// Whether to wait until the master has disk space, instead of failing.
    pub waits_for_space: bool,
    pub keepalive: KeepaliveFn<'a>,
    /// Called with the number of bytes transferred since the previous call.
    pub progress: &'a dyn Fn(u64),
    /// Called with the number of bytes still to transfer, whenever that is recomputed.
    pub remaining: &'a dyn Fn(u64),
    pub forwarded: Option<ForwardedFetchFn<'a>>,
}

/// Counts the bytes that are read.
struct CountingReader<'a, R>(R, &'a dyn Fn(u64));

impl<R: Read> Read for CountingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| (self.1)(*count as u64))
    }
}

impl<'a> TransferPeer<'a> {
    /// Creates a peer that uses [`crate::RECONNECT_TIMEOUT`] as its timeout and reports no progress.
    pub fn new(
        pool: &'a LinkPool,
        connect: Option<ConnectFn<'a>>,
        template: LinkRequest,
        keepalive: KeepaliveFn<'a>,
    ) -> TransferPeer<'a> {
        TransferPeer {
            pool,
            connect,
            template,
            timeout: crate::RECONNECT_TIMEOUT,
            waits_for_space: false,
            keepalive,
            progress: &|_| {},
            remaining: &|_| {},
            forwarded: None,
        }
    }

    /// Retries `exchange` until it succeeds, fails permanently or times out. `exchange` calls its second argument to
    /// report progress.
    fn with_retries<T>(
        &self,
        mut permit: BulkPermit<'_>,
        mut exchange: impl FnMut(&mut TransferLink, &dyn Fn(), &mut BulkPermit<'_>) -> io::Result<T>,
    ) -> io::Result<T> {
        let last_progress = Cell::new(Instant::now());
        let timeout = Cell::new(self.timeout);
        let on_progress = || {
            last_progress.set(Instant::now());
            timeout.set(if self.timeout.is_zero() { crate::RECONNECT_TIMEOUT } else { self.timeout });
        };
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(500));
        let mut has_failed = false;
        loop {
            if permit.wait(self.keepalive)? {
                last_progress.set(Instant::now());
            }
            let open = self.connect.map(|connect| move || connect(has_failed));
            let mut is_reused = false;
            let outcome =
                self.pool.acquire(open.as_ref().map(|open| open as _), self.keepalive).and_then(|mut pooled| {
                    is_reused = pooled.is_reused;
                    let outcome = exchange(&mut pooled.link, &on_progress, &mut permit);
                    if !outcome.as_ref().is_err_and(is_disconnect) {
                        pooled.release();
                    }
                    outcome
                });
            let Err(error) = outcome else { return outcome };
            (self.keepalive)()?;
            match error.kind() {
                ErrorKind::ResourceBusy => on_progress(),
                ErrorKind::StorageFull if self.waits_for_space => on_progress(),
                _ if is_disconnect(&error) && is_reused => continue,
                _ if is_disconnect(&error) && last_progress.get().elapsed() < timeout.get() => has_failed = true,
                _ => return Err(error),
            }
            std::thread::sleep(backoff.fail());
        }
    }

    /// Requests the root listings.
    pub fn roots(&self) -> io::Result<LinkAnswer> {
        self.request(LinkAction::Roots)
    }

    /// Fails unless the attempt named by the transfer token may start.
    pub fn start(&self) -> io::Result<LinkAnswer> {
        self.request(LinkAction::Start)
    }

    /// Asks the master to create a set with amended inputs.
    pub fn amend(&self) -> io::Result<LinkAnswer> {
        self.request(LinkAction::Amend)
    }

    /// Stores or fetches inherited environment variables.
    pub fn variables(&self) -> io::Result<LinkAnswer> {
        self.request(LinkAction::Variables)
    }

    /// Hands over the receipts for saved files.
    pub fn saved(&self) -> io::Result<LinkAnswer> {
        self.request(LinkAction::Saved)
    }

    /// Lists or reads the files of a running job.
    pub fn peek(&self) -> io::Result<LinkAnswer> {
        self.request(LinkAction::Look)
    }

    /// Asks where to fetch objects, or reports the progress of a fetch that was arranged in this way. If the master is
    /// a lender, it fetches the objects from its borrower before it answers.
    pub fn source(&self) -> io::Result<LinkAnswer> {
        self.request(LinkAction::Source)
    }

    fn request(&self, action: LinkAction) -> io::Result<LinkAnswer> {
        let request = LinkRequest { action, ..self.template.clone() };
        self.with_retries(self.pool.permit(action, parts_size(&request.objects)), |link, _, _| {
            link.send(&request).and_then(|()| link.end())?;
            let mut answer = link.read_relayed_answer(&|relayed| {
                (self.progress)(relayed);
                (self.keepalive)()
            })?;
            if action == LinkAction::Look && link.next_object()?.is_some() {
                KeepaliveReader(&mut *link, self.keepalive)
                    .take(crate::live::CHUNK_BYTES)
                    .read_to_end(&mut answer.data)?;
            }
            link.skip_rest().map(|()| answer)
        })
    }

    /// Requests the root listings, polling until the master no longer expects a newer checkpoint. The link is released
    /// between polls, because the checkpoint's upload may need it.
    pub fn newest_roots(&self) -> io::Result<LinkAnswer> {
        let mut backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(250));
        loop {
            let answer = self.roots()?;
            if !answer.wait {
                return Ok(answer);
            }
            (self.keepalive)()?;
            std::thread::sleep(backoff.fail());
        }
    }

    /// Fetches objects until the sink has all that it needs.
    pub fn get(&self, sink: &mut dyn ObjectSink) -> io::Result<()> {
        if let Some(bytes) = sink.remaining() {
            (self.remaining)(bytes);
        }
        self.forwarded.map_or(Ok(()), |forwarded| forwarded(self, sink))?;
        self.get_from_master(sink)
    }

    fn get_from_master(&self, sink: &mut dyn ObjectSink) -> io::Result<()> {
        let mut suspect = None;
        let mut wanted = Some(sink.wanted()?);
        if wanted.as_ref().is_some_and(Vec::is_empty) {
            return Ok(());
        }
        let permit = self.pool.permit(LinkAction::Get, wanted.as_deref().map_or(0, parts_size));
        self.with_retries(permit, |link, on_progress, permit| {
            loop {
                let objects = wanted.take().map_or_else(|| sink.wanted(), Ok)?;
                let Some((first, _)) = objects.first() else { return Ok(()) };
                let verify = suspect == Some(*first);
                let bytes = parts_size(&objects);
                permit.try_acquire(bytes)?;
                let request = LinkRequest { action: LinkAction::Get, objects, verify, bytes, ..self.template.clone() };
                link.send(&request).and_then(|()| link.end())?;
                // Bytes already counted while the lender was fetching them must not be counted again when they arrive
                // here.
                let counted = Cell::new(0_u64);
                link.read_relayed_answer(&|relayed| {
                    on_progress();
                    counted.set(counted.get().saturating_add(relayed));
                    (self.progress)(relayed);
                    (self.keepalive)()
                })?;
                let progress = |bytes: u64| {
                    on_progress();
                    (self.progress)(bytes.saturating_sub(counted.get()));
                    counted.set(counted.get().saturating_sub(bytes));
                };
                for part in request.objects {
                    if link.next_object()? != Some(part) {
                        return Err(io::Error::other(
                            "file transfer failed: the master sent a different file from the one requested",
                        ));
                    }
                    match sink
                        .receive(part, &mut CountingReader(KeepaliveReader(&mut *link, self.keepalive), &progress))
                    {
                        Err(error) if error.kind() == ErrorKind::InvalidData && suspect != Some(part.0) => {
                            suspect = Some(part.0);
                            break;
                        }
                        result => result?,
                    }
                }
                link.skip_rest()?;
            }
        })
    }

    /// Fetches listings into memory.
    pub fn load_listings(&self, listings: &[Object]) -> io::Result<ListingMap> {
        let mut sink = MemorySink { wanted: listings.iter().copied().collect(), found: ListingMap::new() };
        self.get_from_master(&mut sink).map(|()| sink.found)
    }

    /// Fetches the objects that a store lacks in this scope, and adds all of `objects` to `pin`. Threads that want the
    /// same objects share the work.
    pub fn fetch(
        &self,
        store: &ObjectStore,
        scope: AccessScope,
        objects: &[Object],
        pin: &ObjectPin,
    ) -> io::Result<()> {
        pin.add(objects);
        // Claim small objects separately, so that a script which other jobs also need does not wait for a large object.
        let (small, large): (Vec<_>, Vec<_>) =
            objects.iter().copied().partition(|object| object.size < 4 * LARGE_BYTES);
        let mut groups = [small, large].into_iter().filter(|group| !group.is_empty());
        groups.try_for_each(|group| self.fetch_group(store, scope, group, pin))
    }

    fn fetch_group(
        &self,
        store: &ObjectStore,
        scope: AccessScope,
        mut wanted: Vec<Object>,
        pin: &ObjectPin,
    ) -> io::Result<()> {
        let max_bytes = if self.forwarded.is_some() { FORWARDED_CLAIM_BYTES } else { CLAIM_BYTES };
        loop {
            let claim = store.claim(scope, &mut wanted, max_bytes)?;
            let in_flight = self.pool.in_flight().clone();
            let parts = wanted.iter().map(|object| (*object, in_flight.get(&(scope, *object)).copied().unwrap_or(0)));
            (self.remaining)(parts_size(&Vec::from_iter(parts)));
            if wanted.is_empty() {
                return Ok(());
            }
            (self.keepalive)()?;
            let writer = store.writer(scope, pin);
            let mut sink = StoreSink { pool: self.pool, store, scope, objects: &claim.objects, writer };
            let fetched = self.get(&mut sink);
            // Keep the objects received so far for the next attempt.
            let flushed = sink.writer.flush();
            self.pool
                .in_flight()
                .retain(|(other_scope, object), _| *other_scope != scope || !claim.objects.contains(object));
            fetched.and(flushed)?;
        }
    }

    /// Fetches the listings of a tree with at most `limit` entries into a store, and reads the tree.
    pub fn fetch_tree(&self, store: &ObjectStore, scope: AccessScope, root: Object, limit: usize) -> io::Result<Tree> {
        let pin = store.pin()?;
        listing::read(root, limit, &mut |level| {
            let load_listings = || self.fetch(store, scope, level, &pin).and_then(|()| store.reader().load_all(level));
            // The store drops a listing that turns out to be corrupt, so a second attempt fetches it again.
            load_listings()
                .or_else(|error| if error.kind() == ErrorKind::InvalidData { load_listings() } else { Err(error) })
        })
    }

    /// Uploads the objects of these folders that the master lacks, and returns when they are stored. The objects in
    /// `first` are sent without asking whether the master has them, to save a round trip. Each time the master asks for
    /// more objects, `announce` is called with their size in bytes.
    pub fn put(
        &self,
        folders: Vec<Folder>,
        first: &[Object],
        source: &mut dyn ObjectSource,
        announce: &dyn Fn(u64),
    ) -> io::Result<()> {
        let mut request = LinkRequest { action: LinkAction::Put, folders, ..self.template.clone() };
        let mut last_missing = 0;
        self.with_retries(self.pool.permit(LinkAction::Put, 0), |link, on_progress, permit| {
            let mut parts = Vec::from_iter(first.iter().filter(|object| object.size > 0).map(|object| (*object, 0)));
            let mut repeats = 0;
            // Resending the same bytes is not progress. Otherwise an upload to a master that always disconnects would
            // never time out.
            let mut is_new = false;
            loop {
                request.bytes = parts_size(&parts);
                permit.try_acquire(request.bytes)?;
                if is_new {
                    last_missing = request.bytes;
                }
                let keepalive = move || {
                    if is_new {
                        on_progress();
                    }
                    (self.keepalive)()
                };
                link.send(&request)?;
                let mut read_result = Ok(());
                for (object, from) in &parts {
                    let bytes = source.read(*object, *from);
                    // Report a failed keepalive callback as a disconnect, so that sending stops at once. After any
                    // other error, `send_object` would pad the rest of the object with zeroes and send it all.
                    let keep_sending = || keepalive().map_err(disconnect_error);
                    read_result = link.send_object(
                        (*object, *from),
                        bytes.map(|it| CountingReader(KeepaliveReader(it, &keep_sending), self.progress)),
                    )?;
                    if read_result.is_err() {
                        break;
                    }
                }
                link.end()?;
                let answer = link.read_answer(&keepalive).and_then(|answer| link.skip_rest().map(|()| answer));
                let missing = read_result.and(answer)?.missing;
                if missing.is_empty() {
                    return Ok(());
                }
                repeats += usize::from(missing == parts);
                if repeats > 2 {
                    return Err(io::Error::other(
                        "the master keeps requesting files that were already sent, so the upload was \
                         abandoned; check that master's log",
                    ));
                }
                is_new = parts_size(&missing) != last_missing;
                if is_new {
                    on_progress();
                }
                announce(parts_size(&missing));
                (self.remaining)(parts_size(&missing));
                parts = missing;
            }
        })
    }
}

struct MemorySink {
    wanted: VecDeque<Object>,
    found: ListingMap,
}

impl ObjectSink for MemorySink {
    fn wanted(&mut self) -> io::Result<Vec<ObjectPart>> {
        Ok(self.wanted.iter().take(BATCH_OBJECTS).map(|object| (*object, 0)).collect())
    }

    fn receive(&mut self, (object, _): ObjectPart, bytes: &mut dyn Read) -> io::Result<()> {
        let mut content = Vec::new();
        bytes.read_to_end(&mut content)?;
        object.check(Object::of(&content))?;
        self.found.insert(object, content);
        self.wanted.pop_front();
        Ok(())
    }
}

struct StoreSink<'a> {
    pool: &'a LinkPool,
    store: &'a ObjectStore,
    scope: AccessScope,
    objects: &'a [Object],
    writer: StoreWriter<'a>,
}

impl ObjectSink for StoreSink<'_> {
    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }

    fn wanted(&mut self) -> io::Result<Vec<ObjectPart>> {
        self.writer.flush()?;
        let missing = self.store.missing(self.scope, self.objects)?;
        self.store.ensure_space(missing.iter().map(|(object, from)| object.size - from).sum())?;
        Ok(missing)
    }

    fn receive(&mut self, (object, from): ObjectPart, bytes: &mut dyn Read) -> io::Result<()> {
        let pool = self.pool;
        let key = (self.scope, object);
        let arrived = Cell::new(from);
        let count = |count: u64| {
            arrived.set(arrived.get() + count);
            if object.size >= LARGE_BYTES {
                pool.in_flight().insert(key, arrived.get());
            }
        };
        self.writer.receive(object, from, &mut CountingReader(bytes, &count))
    }
}
