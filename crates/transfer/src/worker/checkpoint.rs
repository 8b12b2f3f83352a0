//! Saves the checkpoint of a run at the master of its job: periodically while the command runs, and when it has ended.
//! Saving continues after the run was stopped, and a stopping worker waits for it.

use std::cell::Cell;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_files::store::Folder;
use mutirao_files::{KeepaliveFn, RECONNECT_TIMEOUT, stopped};
use mutirao_service::checkpoint::{Checkpoint, CheckpointCopy, CheckpointValidity};
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::checkpoint::CheckpointNotes;

use super::RunFiles;
use super::checkpoint_tree::CheckpointUpload;
use super::resuming::WORKER_NONCE;
use crate::{HOUR, TransferState, Transfers};

/// The interval between saves equals the command's run time so far, clamped to these limits.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// How often the checkpoint is polled, and how often a run that is ending sends its master a heartbeat.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The polls are spaced so that looking through a large directory takes at most one part in this many of the time.
const POLL_SPACING: u32 = 20;

/// A run's handle for the thread that saves its checkpoint. Each channel signals by disconnecting.
pub(super) struct SaverHandle {
    running: Sender<()>,
    /// Disconnects when the directory of the run is no longer needed.
    copied: Receiver<()>,
    /// Disconnects when saving has finished. If the last checkpoint was not saved, it delivers the error first.
    saved: Receiver<String>,
}

impl SaverHandle {
    /// Tells the saver thread that the command has ended, and blocks until the checkpoint is saved or the run is
    /// stopped. If saving fails and `outcome` is a failure, adds the error to it.
    pub(super) fn finish(self, run_files: &RunFiles, outcome: &mut Outcome) {
        drop(self.running);
        let _ = self.copied.recv();
        let unsaved = crossbeam_channel::select! {
            recv(self.saved) -> why => why.ok(),
            recv(run_files.stop) -> _ => None,
        };
        if let (Some(why), Outcome::Failed { detail, .. }) = (unsaved, outcome) {
            *detail += &format!("; its last checkpoint is not saved: {why}");
        }
    }
}

impl TransferState {
    /// Whether the worker's shutdown must wait, because a checkpoint is not saved yet, or a running job has asked for a
    /// grace period in which to stop.
    pub fn has_pending_saves(&self) -> bool {
        self.saving > 0 || self.runs.values().any(|run| run.run_files.instructions.stop_within.is_some())
    }
}

impl Transfers<'_> {
    /// Starts the thread that saves a run's checkpoints, if the run uses them.
    pub(super) fn start_checkpoint_saver(&mut self, run: RunId) {
        let Some(entry) = self.files.runs.get_mut(&run) else { return };
        let Some(checkpoint) = entry.workspace.checkpoint.clone() else { return };
        let (running, ended) = bounded(0);
        let (copying, copied) = bounded(0);
        let (failure, saved) = bounded(1);
        entry.saving = Some(SaverHandle { running, copied, saved });
        let saver = CheckpointUploader {
            datasets: entry.workspace.datasets.get().cloned().unwrap_or_default(),
            run_files: Arc::clone(&entry.run_files),
            checkpoint,
            dir: entry.workspace.dir(),
            ended,
            count: 0,
            saved: None,
        };
        self.files.saving += 1;
        self.spawn_blocking(
            move || saver.run(copying, &failure),
            |transfers, result| {
                transfers.files.saving -= 1;
                if let Err(error) = result {
                    log::warn!(target: crate::LOG, "cannot save the last checkpoint of a job at its master; if the job \
                        runs again, it repeats the work since its previous checkpoint: {error}");
                }
            },
        );
    }
}

impl RunFiles {
    /// Tells the master whether this attempt may upload further checkpoints. `unsaved` is the error of a failed save,
    /// if any. The request times out quickly, because the master does not wait long for a silent attempt.
    fn report_saving(&self, pool: &LinkPool, may_save: bool, unsaved: Option<String>) {
        let until = Instant::now() + 5 * POLL_INTERVAL;
        let keepalive = &|| if Instant::now() < until { Ok(()) } else { Err(stopped()) };
        let _: io::Result<()> = self.with_peer(|peer| {
            let template = LinkRequest { saving: Some(may_save), unsaved, ..peer.template.clone() };
            TransferPeer { pool, template, keepalive, ..peer }.put(
                Vec::new(),
                &[],
                &mut self.shared.store.reader(),
                &|_| {},
            )
        });
    }
}

fn is_closed(channel: &Receiver<()>) -> bool {
    channel.try_recv() == Err(TryRecvError::Disconnected)
}

/// One version of the checkpoint.
#[derive(Clone, Default, PartialEq)]
struct CheckpointVersion {
    copy: Arc<CheckpointCopy>,
    only_for: Option<String>,
}

struct CheckpointUploader {
    run_files: Arc<RunFiles>,
    checkpoint: Arc<Checkpoint>,
    datasets: Vec<Arc<dyn mutirao_service::LocalDataset>>,
    /// The directory of the job.
    dir: PathBuf,
    ended: Receiver<()>,
    /// The number of uploads started.
    count: u32,
    /// The version of the checkpoint that was last uploaded to the master.
    saved: Option<CheckpointVersion>,
}

impl CheckpointUploader {
    fn run(mut self, copying: Sender<()>, failure: &Sender<String>) -> io::Result<()> {
        let _heartbeat = self.start_heartbeat()?;
        let unsent = self.save_periodically();
        let last = self.last_version();
        drop(copying);
        let (version, found) = match last {
            Ok(version) => (version, Ok(())),
            Err(error) => (unsent, Err(error)),
        };
        let until = Instant::now() + HOUR;
        let in_time =
            &|| if Instant::now() < until { Ok(()) } else { Err(io::Error::other("timed out after an hour")) };
        let result = found.and(version.map_or(Ok(()), |version| self.send(&version, in_time)));
        let unsaved = result.as_ref().err().map(ToString::to_string);
        self.run_files.report_saving(&LinkPool::default(), false, unsaved.clone());
        self.checkpoint.discard_copies();
        let _ = unsaved.map(|why| failure.send(why));
        result
    }

    /// Tells the master that this attempt saves checkpoints. After the command has ended or been stopped, repeats that
    /// as a heartbeat, so that the master delays the job's next attempt. Dropping the returned sender ends the
    /// heartbeats.
    fn start_heartbeat(&self) -> io::Result<Sender<()>> {
        let (stop_sender, done) = bounded::<()>(0);
        let run_files = Arc::clone(&self.run_files);
        let ended = self.ended.clone();
        let heartbeat = move || {
            run_files.report_saving(&LinkPool::default(), true, None);
            // Use a separate pool, because all shared links may be busy with uploads.
            let pool = LinkPool::default();
            while done.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if is_closed(&ended) || is_closed(&run_files.stop) {
                    run_files.report_saving(&pool, true, None);
                }
            }
        };
        std::thread::Builder::new().name("files".into()).spawn(heartbeat).map(|_| stop_sender)
    }

    /// Saves checkpoints until the command exits. Returns the latest version if its upload did not complete.
    fn save_periodically(&mut self) -> Option<CheckpointVersion> {
        let begun = Instant::now();
        let ended = self.ended.clone();
        let mut due = begun + MIN_SAVE_INTERVAL;
        let mut unsent = None;
        let mut copy_at = begun;
        let checkpoint = Arc::clone(&self.checkpoint);
        let interval = || POLL_INTERVAL.max(POLL_SPACING * checkpoint.listing_time());
        while ended.recv_timeout(interval()) == Err(RecvTimeoutError::Timeout) {
            if copy_at <= Instant::now() {
                copy_at = self.checkpoint.refresh_backup(copy_at.elapsed()).unwrap_or(copy_at);
            }
            // Poll even when no save is due, so that a complete checkpoint is known if the command is killed.
            let Some(copy) = checkpoint.poll(due.elapsed()) else { continue };
            let Some(version) = copy.map(|copy| self.new_version(copy?, None)).transpose() else {
                due = due.max(Instant::now());
                continue;
            };
            let is_running = &|| if is_closed(&ended) { Err(stopped()) } else { Ok(()) };
            match version.and_then(|version| self.send(unsent.insert(version), is_running)) {
                Ok(()) => unsent = None,
                Err(_) if is_closed(&ended) => {}
                Err(error) => {
                    checkpoint.forget_sent();
                    log::warn!(target: crate::LOG, "cannot save a checkpoint of a job at its master; the job keeps \
                        running, and the worker will try again: {error}");
                    self.run_files.report_saving(&self.run_files.pool, true, Some(error.to_string()));
                }
            }
            due = Instant::now() + begun.elapsed().clamp(MIN_SAVE_INTERVAL, MAX_SAVE_INTERVAL);
        }
        unsent
    }

    /// The final checkpoint, from which the next attempt should resume. `None` if there is nothing new to upload.
    fn last_version(&self) -> io::Result<Option<CheckpointVersion>> {
        let last = self.checkpoint.last();
        let copy = last.as_ref().ok().cloned().flatten().unwrap_or_default();
        let has_better = self.saved.as_ref().is_some_and(|saved| saved.copy.state.has_bytes())
            || self.run_files.resumed().is_some() && (self.checkpoint.started_with_data() || !copy.has_new_state);
        match self.checkpoint.validity(&copy.state) {
            CheckpointValidity::Valid => Ok(last?.and_then(|copy| self.new_version(copy, None))),
            CheckpointValidity::Suspect if has_better => {
                Err(io::Error::other("the command seems to have failed before it finished writing the checkpoint"))
            }
            CheckpointValidity::Suspect => Ok(self.new_version(copy, Some(WORKER_NONCE.clone()))),
            // Send an empty version, so that the next attempt does not resume from the ones that were already sent.
            CheckpointValidity::Invalid => Ok((self.count > 0).then(CheckpointVersion::default)),
        }
    }

    /// The version that `copy` makes. `None` if the master already has it, or has a better one.
    fn new_version(&self, copy: Arc<CheckpointCopy>, mut only_for: Option<String>) -> Option<CheckpointVersion> {
        if self.checkpoint.has_violations() {
            if !copy.has_new_state {
                return None;
            }
            only_for = Some(WORKER_NONCE.clone());
        } else if !copy.has_new_state {
            // The state is no more complete than it was.
            only_for = self.run_files.resumed().and_then(|(_, notes)| notes.only_for.clone());
        }
        let version = CheckpointVersion { copy, only_for };
        self.saved.as_ref().map_or(version.copy.has_changes, |saved| *saved != version).then_some(version)
    }

    fn send(&mut self, version: &CheckpointVersion, proceed: KeepaliveFn<'_>) -> io::Result<()> {
        let CheckpointVersion { copy, only_for } = version;
        // The next attempt must not resume from results computed with a modified dataset.
        self.datasets.iter().try_for_each(|dataset| dataset.check())?;
        let unkept = self.run_files.resumed().map(|(_, notes)| notes.unkept.clone()).unwrap_or_default();
        let notes = CheckpointNotes { unkept, only_for: only_for.clone(), ..CheckpointNotes::default() };
        let mut upload = CheckpointUpload::new(&self.run_files, &self.dir, copy, notes, proceed)?;
        let folder = Folder { roots: vec![upload.root], ..Folder::default() };
        let same_state = self.saved.as_ref().map_or(!copy.has_new_state, |saved| saved.copy.state == copy.state);
        self.count += 1;
        let progress_at = Cell::new(Instant::now());
        let progress = &|_| progress_at.set(Instant::now());
        let keepalive = &|| {
            if progress_at.get().elapsed() < RECONNECT_TIMEOUT {
                proceed()
            } else {
                Err(io::Error::other("the job's master is unreachable"))
            }
        };
        // Use a separate link, so that the checkpoint does not wait behind other transfers.
        let pool = &LinkPool::default();
        self.run_files.with_peer(|peer| {
            let template =
                LinkRequest { saving: Some(true), checkpoint: Some(self.count), same_state, ..peer.template.clone() };
            let peer = TransferPeer { pool, template, keepalive, progress, ..peer };
            if copy.state.is_empty()
                && let Some((root, _)) = self.run_files.resumed()
            {
                let first = Folder { roots: vec![*root], ..Folder::default() };
                // An empty version withdraws this attempt's checkpoints, so upload the one from which it started. If
                // that one's files have left the cache, send the empty version, and the next attempt starts from
                // scratch.
                if peer.put(vec![first], &[], &mut self.run_files.shared.store.reader(), &|_| {}).is_ok() {
                    return Ok(());
                }
            }
            peer.put(vec![folder], &[], &mut upload, &|_| {})
        })?;
        copy.on_sent();
        self.saved = Some(version.clone());
        Ok(())
    }
}
