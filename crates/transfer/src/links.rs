//! Serves the requests of one file transfer link, on a thread. The event loop authorises each request; see `grants`.

use std::cell::{Cell, RefCell};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, ErrorKind, Read};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mutirao_auth::Rights;
use mutirao_core::FileEvent;
use mutirao_files::link::{LinkAction, LinkAnswer, LinkRequest, TransferLink, is_disconnect, parts_size};
use mutirao_files::store::{AccessScope, ObjectPin, StoreReader};
use mutirao_files::{KeepaliveFn, KeepaliveReader, LARGE_BYTES, MAX_ENTRIES, Object, ObjectSource};
use mutirao_wire::checkpoint::series_of;
use mutirao_wire::command::CommandSpec;
use mutirao_wire::files::INPUTS;
use mutirao_wire::{Attempt, JobId};

use crate::checkpoints::is_from_neighbour;
use crate::fetched::DownloadTracker;
use crate::folders::{DependencySpec, DependencyTree, FolderRef, StoredFolder};
use crate::grants::{TransferGrant, WriteGrant, forbidden};
use crate::{SharedFiles, pacing};

/// The maximum number of links that a master serves at a time, each on its own thread. Above half of this, links are
/// not kept open for reuse.
pub(crate) const MAX_SERVED: usize = 512;

/// How often the core is told that outputs are still arriving.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// The state that a link keeps during one upload, which may take several requests (rounds).
#[derive(Default)]
struct LinkUpload {
    /// Pins the objects received so far.
    pin: Option<ObjectPin>,
    /// The file set on which this link has placed a hold, which protects the set from deletion while no job uses it.
    held: Option<String>,
}

/// Serves a link until it is closed or times out. `rights` are those of the caller that opened it.
pub(crate) fn serve(shared: &SharedFiles, mut link: TransferLink, rights: &Rights) -> io::Result<()> {
    let mut upload = LinkUpload::default();
    let mut downloads = DownloadTracker::new(shared);
    let find_inputs = |link: &mut TransferLink, set: &str, dependency_spec: Option<&DependencySpec>| {
        with_keepalive(link, |keepalive| ReadableTrees::for_inputs(shared, set, dependency_spec, keepalive))
    };
    loop {
        let request = link.read_request().map(Arc::new);
        let granted = request.and_then(|request| {
            let rights = rights.clone();
            shared.mailbox.query(move |transfers| Ok((transfers.grant(&rights, &request)?, request)))?
        });
        let mut has_next_round = false;
        match granted {
            Err(error) => link.answer(Err(error))?,
            Ok((TransferGrant::StoreVariables(set), request)) => link.answer(shared.store_variables(&set, &request))?,
            Ok((TransferGrant::FetchVariables { set, is_for_neighbour }, _)) => {
                link.answer(shared.fetch_variables(&set, is_for_neighbour))?
            }
            Ok((TransferGrant::Park(pool), _)) => {
                return link.answer(Ok(LinkAnswer::default())).map(|()| pool.park(link));
            }
            Ok((TransferGrant::Peek(route), _)) => {
                let answer = with_keepalive(&mut link, |keepalive| route.send(keepalive));
                link.answer(answer)?;
            }
            Ok((TransferGrant::Inspect { set, dependency_spec, is_exact }, request)) => {
                let mut found = find_inputs(&mut link, &set, dependency_spec.as_ref());
                if let Ok(readable) = &mut found {
                    readable.answer.is_exact = Some(is_exact);
                }
                read(shared, found, &request, &mut link).map(drop)?;
            }
            Ok((TransferGrant::Prefetch(set, dependency_spec, params), request)) => {
                let mut found = find_inputs(&mut link, &set, dependency_spec.as_ref());
                if let Ok(readable) = &mut found {
                    readable.answer.datasets = Some(CommandSpec::parse(&params).datasets);
                }
                read(shared, found, &request, &mut link).map(drop)?;
            }
            Ok((TransferGrant::Report, request)) => link.answer(shared.route(&request))?,
            Ok((TransferGrant::Start, _)) => link.answer(Ok(LinkAnswer::default()))?,
            Ok((TransferGrant::Relay(upstream), request)) => {
                has_next_round = upstream.serve(shared, &request, &mut link)?
            }
            Ok((TransferGrant::Nothing { wait }, _)) => {
                link.answer(Ok(LinkAnswer { wait, ..LinkAnswer::default() }))?
            }
            Ok((TransferGrant::Amend(amendment), _)) => {
                let answer = with_keepalive(&mut link, |keepalive| amendment.execute(shared, keepalive));
                link.answer(answer)?;
            }
            Ok((TransferGrant::Write(mut grant), request)) => {
                let answer = upload.receive(shared, &mut grant, &mut link);
                has_next_round = answer.as_ref().is_ok_and(|answer| !answer.missing.is_empty());
                upload.pin.take_if(|_| !has_next_round);
                if request.checkpoint.is_some() && answer.is_ok() && !has_next_round {
                    let roots = grant.folders.first().map(|folder| &folder.roots);
                    let digest = BuildHasherDefault::<DefaultHasher>::new().hash_one(roots) as u32;
                    let event = if request.same_state {
                        FileEvent::RenewedCheckpoint
                    } else {
                        FileEvent::SavedCheckpoint(digest)
                    };
                    grant.attempt.iter().for_each(|attempt| shared.notify(attempt, event));
                }
                shared.report_disk_full(answer.as_ref().err(), grant.attempt.as_ref());
                link.answer(answer)?;
            }
            Ok((TransferGrant::Inputs(set, dependency_spec, reader), request)) => {
                let is_at_neighbour = reader.as_ref().is_some_and(|it| it.is_at_neighbour);
                let attempt = reader.map(|it| it.attempt);
                let found = find_inputs(&mut link, &set, dependency_spec.as_ref());
                let found = found.and_then(|it| {
                    it.with_checkpoints(shared, &set, attempt.as_ref().map(|it| &it.job_id), is_at_neighbour)
                });
                let begun = Instant::now();
                shared.report_disk_full(found.as_ref().err(), attempt.as_ref());
                if read(shared, found, &request, &mut link)?
                    && let Some(attempt) = &attempt
                {
                    let sent = (request.action == LinkAction::Get).then(|| begun.elapsed());
                    shared.report_fetch(attempt, (&set, dependency_spec.as_ref()), parts_size(&request.objects), sent);
                }
            }
            Ok((TransferGrant::Outputs(location, scope, job), request)) => {
                let found = with_keepalive(&mut link, |keepalive| {
                    ReadableTrees::for_outputs(shared, &location, &request, keepalive)
                });
                let found = found.and_then(|it| it.with_checkpoints(shared, &location.set, job.as_ref(), false));
                if read(shared, found, &request, &mut link)? {
                    downloads.record_sent(&location, &request);
                    // Give the client's access scope the large objects that it has downloaded. If the client submits
                    // them as another job's inputs, it then need not upload them.
                    let _: io::Result<()> = adopt_large(shared, scope, &request);
                }
            }
        }
        if !has_next_round && shared.links.load(Relaxed) > MAX_SERVED / 2 {
            return Ok(());
        }
    }
}

/// Runs slow work while sending keepalives on the link.
pub(crate) fn with_keepalive<T>(link: &mut TransferLink, work: impl FnOnce(KeepaliveFn<'_>) -> T) -> T {
    let link = RefCell::new(link);
    work(&|| link.borrow_mut().send_keepalive())
}

impl SharedFiles {
    /// Tells the core that an attempt waits for disk space, so that it gets more time.
    pub(crate) fn report_disk_full(&self, error: Option<&io::Error>, attempt: Option<&Attempt>) {
        if let Some(attempt) = attempt.filter(|_| error.is_some_and(|error| error.kind() == ErrorKind::StorageFull)) {
            self.notify(attempt, FileEvent::AwaitsSpace);
        }
    }
}

impl LinkUpload {
    fn receive(
        &mut self,
        shared: &SharedFiles,
        grant: &mut WriteGrant,
        link: &mut TransferLink,
    ) -> io::Result<LinkAnswer> {
        grant.folders.iter_mut().try_for_each(|folder| shared.store.promote_checkpoint(folder, grant.is_newest))?;
        if let Some(set) = grant.hold.as_ref().filter(|set| self.held.as_ref() != Some(set)) {
            shared.sets.hold(set, true)?;
            self.held = Some(set.clone());
        }
        for inputs in grant.folders.iter().filter(|it| it.folder == INPUTS) {
            shared.check_no_plain_inputs(&inputs.set)?;
        }
        let pin = self.pin.take().map_or_else(|| shared.store.pin(), Ok)?;
        let mut writer = shared.store.writer(grant.scope, self.pin.insert(pin));
        let report_at = Cell::new(Instant::now() + PROGRESS_INTERVAL);
        let keepalive = || {
            if let Some(attempt) = grant.attempt.as_ref().filter(|_| report_at.get() <= Instant::now()) {
                report_at.set(Instant::now() + PROGRESS_INTERVAL);
                shared.notify(attempt, FileEvent::Uploading);
            }
            Ok(())
        };
        let max_bytes = shared.sets.max_bytes;
        let begun = Instant::now();
        let mut bytes = 0;
        let mut large = Vec::new();
        let mut receive = || {
            let mut asked_for = None;
            while let Some((object, from)) = link.next_object()? {
                if object.size > max_bytes {
                    // Only directory listings may exceed the file size limit. Skip this object unless it is a listing
                    // that the uploaded folders still lack.
                    let missing = asked_for.take().map_or_else(|| writer.complete(&grant.folders, max_bytes), Ok)?;
                    if !asked_for.insert(missing).iter().any(|(listing, _)| *listing == object) {
                        continue;
                    }
                }
                writer.receive(object, from, &mut KeepaliveReader(&mut *link, &keepalive))?;
                bytes += object.size.saturating_sub(from);
                large.extend((object.size >= LARGE_BYTES).then_some(object));
            }
            Ok(())
        };
        if let Err(error) = receive() {
            // Keep the objects received so far for the next try.
            let _: io::Result<()> = writer.flush();
            return Err(error);
        }
        if let Some(attempt) = &grant.attempt {
            shared.report_delivery(attempt, &large, bytes, begun.elapsed());
        }
        let mut missing = writer.complete(&grant.folders, max_bytes)?;
        if let Some(attempt) = grant.attempt.as_ref().filter(|_| !missing.is_empty()) {
            shared.notify(attempt, FileEvent::Uploading);
            // An output that is just a copied or renamed input does not have to be uploaded.
            let roots = shared.store.roots(&grant.folders[0].set, INPUTS)?.unwrap_or_default();
            let inputs = shared.closures(&roots, &|| Ok(()))?;
            let wanted = missing.iter().map(|(object, _)| *object);
            let known = Vec::from_iter(wanted.filter(|object| inputs.iter().any(|all| all.contains(object))));
            if !known.is_empty() {
                writer.grant_access(&known)?;
                missing = writer.complete(&grant.folders, max_bytes)?;
            }
        }
        let inputs = grant.folders.iter().filter(|it| it.folder == INPUTS && missing.is_empty());
        inputs.filter_map(|it| it.roots.last()).for_each(|root| shared.store.cache_listing(*root));
        Ok(LinkAnswer { missing, ..LinkAnswer::default() })
    }
}

/// The directory trees (a job's inputs or outputs, and its checkpoints) that a request may read.
struct ReadableTrees {
    answer: LinkAnswer,
    dependency_tree: Option<Arc<DependencyTree>>,
    /// The roots of the job's checkpoints. `answer` names only the first. The others stay readable, because the peer
    /// may still be downloading one of them.
    checkpoints: Vec<Object>,
}

impl ReadableTrees {
    fn for_inputs(
        shared: &SharedFiles,
        set: &str,
        dependency_spec: Option<&DependencySpec>,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<ReadableTrees> {
        let mut roots = shared.inputs(set, keepalive)?;
        let dependency_tree = dependency_spec.map(|it| shared.dependency_tree(it, keepalive)).transpose()?;
        if let Some((spec, dependencies)) = dependency_spec.zip(dependency_tree.as_ref()) {
            for root in &mut roots {
                *root = shared.overlay(set, *root, dependencies, &spec.edited, keepalive)?;
            }
        }
        Ok(ReadableTrees {
            answer: LinkAnswer { roots, after: dependency_tree.as_ref().map(|it| it.root), ..LinkAnswer::default() },
            dependency_tree,
            checkpoints: Vec::new(),
        })
    }

    fn for_outputs(
        shared: &SharedFiles,
        location: &FolderRef,
        request: &LinkRequest,
        keepalive: KeepaliveFn<'_>,
    ) -> io::Result<ReadableTrees> {
        let mut answer = LinkAnswer::default();
        match shared.stored_folder(location)? {
            StoredFolder::Roots(roots) => answer.roots = roots,
            StoredFolder::Plain(listing) => answer.roots = shared.import(location, &listing, keepalive)?,
            StoredFolder::Attached(..) => {}
        }
        if let Some(last) = &request.input {
            let inputs = shared.store.tree(&shared.inputs(&location.set, keepalive)?, MAX_ENTRIES)?;
            answer.is_input = inputs.files().any(|(name, _)| name.last().to_string() == *last);
        }
        Ok(ReadableTrees { answer, dependency_tree: None, checkpoints: Vec::new() })
    }

    fn with_checkpoints(
        mut self,
        shared: &SharedFiles,
        set: &str,
        job: Option<&JobId>,
        is_for_neighbour: bool,
    ) -> io::Result<ReadableTrees> {
        let folders = job.map_or(Ok(Vec::new()), |job| shared.store.checkpoints(set, &series_of(job)))?;
        self.checkpoints = folders.iter().filter_map(|folder| folder.roots.first().copied()).collect();
        self.answer.checkpoint = self.checkpoints.first().copied();
        self.answer.only_data = !is_for_neighbour && folders.first().is_some_and(is_from_neighbour);
        Ok(self)
    }

    /// Checks that all requested objects belong to these trees and are present in the store.
    fn check(&self, shared: &SharedFiles, request: &LinkRequest, keepalive: KeepaliveFn<'_>) -> io::Result<()> {
        let closures = shared.closures(&[&self.answer.roots[..], &self.checkpoints].concat(), keepalive)?;
        let is_in_memory =
            |object: &Object| self.dependency_tree.as_ref().is_some_and(|it| it.listings.contains_key(object));
        let stored = Vec::from_iter(request.objects.iter().map(|(object, _)| *object).filter(|it| !is_in_memory(it)));
        let is_offered = |object: &Object| {
            let is_inherited = || self.dependency_tree.as_ref().is_some_and(|it| it.contents.contains(object));
            object.size == 0 || closures.iter().any(|all| all.contains(object)) || is_inherited()
        };
        if !stored.iter().all(is_offered) || request.objects.iter().any(|(object, from)| *from > object.size) {
            return Err(forbidden("the requested file does not belong to this job"));
        }
        shared.store.check_presence(&stored)?;
        stored.first().filter(|_| request.verify).map_or(Ok(()), |first| shared.store.verify(*first))
    }
}

/// Reads the objects of [`ReadableTrees`].
struct ReadableObjects<'a>(&'a ReadableTrees, StoreReader<'a>);

impl ObjectSource for ReadableObjects<'_> {
    fn read(&mut self, object: Object, from: u64) -> io::Result<Box<dyn Read + '_>> {
        match self.0.dependency_tree.as_ref().and_then(|it| it.listings.get(&object)) {
            Some(listing) => Ok(Box::new(&listing[from as usize..])),
            None => self.1.read(object, from),
        }
    }
}

/// Answers a `ROOTS`, `GET` or `SOURCE` request. Returns true for a successful `GET` or `SOURCE`, that is, if the peer
/// is sent objects or is told where to fetch them.
fn read(
    shared: &SharedFiles,
    readable: io::Result<ReadableTrees>,
    request: &LinkRequest,
    link: &mut TransferLink,
) -> io::Result<bool> {
    let readable = match readable {
        Ok(readable) if matches!(request.action, LinkAction::Get | LinkAction::Source) => readable,
        other => return link.answer(other.map(|readable| readable.answer)).map(|()| false),
    };
    match with_keepalive(link, |keepalive| readable.check(shared, request, keepalive)) {
        Ok(()) if request.action == LinkAction::Source => link.answer(shared.route(request)).map(|()| true),
        Ok(()) => {
            pacing::answer(shared, request, link, ReadableObjects(&readable, shared.store.reader())).map(|()| true)
        }
        Err(error) if is_disconnect(&error) => Err(error),
        Err(error) => link.answer(Err(error)).map(|()| false),
    }
}

fn adopt_large(shared: &SharedFiles, scope: AccessScope, request: &LinkRequest) -> io::Result<()> {
    let mut writer = shared.store.writer(scope, &shared.store.pin()?);
    writer.grant_access(&Vec::from_iter(
        request.objects.iter().map(|(object, _)| *object).filter(|it| it.size >= 4 * LARGE_BYTES),
    ))?;
    writer.flush()
}
