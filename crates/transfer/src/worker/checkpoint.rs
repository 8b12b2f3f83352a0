//! Saves the checkpoint of a run at the master of its job: periodically while the command runs, and when it has ended.
//! Saving continues after the run was stopped, and a stopping worker waits for it.

use std::cell::Cell;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use mutirao_auth::nonce;
use mutirao_files::link::{LinkPool, LinkRequest, TransferPeer};
use mutirao_files::store::Folder;
use mutirao_files::worker::Checkout;
use mutirao_files::{KeepaliveFn, RECONNECT_TIMEOUT, listing, refused, stopped};
use mutirao_service::checkpoint::{Checkpoint, CheckpointSnapshot, CheckpointValidity};
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::checkpoint::{NOTES_FILE, UnsavedOutput};

use super::RunFiles;
use super::resuming::{CheckpointNotes, WORKER_NONCE};
use crate::{HOUR, TransferState, Transfers};

/// The interval between saves equals the command's run time so far, clamped to these limits.
const MIN_SAVE_INTERVAL: Duration = Duration::from_secs(5);
const MAX_SAVE_INTERVAL: Duration = Duration::from_secs(600);

/// How often the checkpoint is polled, and how often a run that is ending sends its master a heartbeat.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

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
            earlier: entry.workspace.unsaved_outputs.get().cloned(),
            notes: CheckpointNotes::default(),
            scratch: self.files.scratch.clone(),
            ended,
            count: 0,
            saved: CheckpointSnapshot::default(),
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

/// A copy of one version of the checkpoint, in a private directory.
struct CheckpointCopy(CheckpointSnapshot, CheckpointNotes, Checkout);

struct CheckpointUploader {
    run_files: Arc<RunFiles>,
    checkpoint: Arc<Checkpoint>,
    datasets: Vec<Arc<dyn mutirao_service::LocalDataset>>,
    /// The outputs that earlier attempts did not save. `None` unless this attempt resumed from a checkpoint.
    earlier: Option<UnsavedOutput>,
    scratch: PathBuf,
    ended: Receiver<()>,
    /// The number of uploads started.
    count: u32,
    /// The version of the checkpoint that was last uploaded to the master.
    saved: CheckpointSnapshot,
    notes: CheckpointNotes,
}

impl CheckpointUploader {
    fn run(mut self, copying: Sender<()>, failure: &Sender<String>) -> io::Result<()> {
        let _heartbeat = self.start_heartbeat()?;
        let unsent = self.save_periodically();
        let last = self.last_snapshot();
        self.checkpoint.discard_backup();
        drop(copying);
        let (snapshot, found) = match last {
            Ok(snapshot) => (snapshot, Ok(())),
            Err(error) => (unsent, Err(error)),
        };
        let until = Instant::now() + HOUR;
        let in_time =
            &|| if Instant::now() < until { Ok(()) } else { Err(io::Error::other("timed out after an hour")) };
        let result = found.and(snapshot.map_or(Ok(()), |mut snapshot| self.send(&mut snapshot, in_time)));
        let unsaved = result.as_ref().err().map(ToString::to_string);
        self.run_files.report_saving(&LinkPool::default(), false, unsaved.clone());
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

    /// Saves checkpoints until the command exits. Returns the latest snapshot if its upload did not complete.
    fn save_periodically(&mut self) -> Option<CheckpointCopy> {
        let begun = Instant::now();
        let ended = self.ended.clone();
        let mut due = begun + MIN_SAVE_INTERVAL;
        let mut unsent = None;
        let mut copy_at = begun;
        while ended.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            if copy_at <= Instant::now() {
                copy_at = self.checkpoint.refresh_backup(copy_at.elapsed()).unwrap_or(copy_at);
            }
            let is_due = due <= Instant::now();
            // Poll even when no save is due, so that a complete checkpoint is known if the command is killed.
            let take =
                |version: &CheckpointSnapshot| if is_due { self.snapshot(version, None, false) } else { Ok(None) };
            let Some(taken) = self.checkpoint.while_complete(due.elapsed(), take) else { continue };
            let Some(snapshot) = taken.transpose() else {
                due = due.max(Instant::now());
                continue;
            };
            let is_running = &|| if is_closed(&ended) { Err(stopped()) } else { Ok(()) };
            match snapshot.and_then(|snapshot| self.send(unsent.insert(snapshot), is_running)) {
                Ok(()) => unsent = None,
                Err(_) if is_closed(&ended) => {}
                Err(error) => {
                    log::warn!(target: crate::LOG, "cannot save a checkpoint of a job at its master; the job keeps \
                        running, and the worker will try again: {error}");
                    self.run_files.report_saving(&self.run_files.pool, true, Some(error.to_string()));
                }
            }
            due = Instant::now() + begun.elapsed().clamp(MIN_SAVE_INTERVAL, MAX_SAVE_INTERVAL);
        }
        unsent
    }

    /// Copies the final checkpoint, from which the next attempt should resume. `None` if there is nothing new to
    /// upload.
    fn last_snapshot(&self) -> io::Result<Option<CheckpointCopy>> {
        let last = self.checkpoint.last();
        let has_better = self.saved.has_bytes() || self.earlier.is_some() && self.checkpoint.started_with_data();
        match self.checkpoint.validity(last.as_ref().unwrap_or(&CheckpointSnapshot::default())) {
            CheckpointValidity::Valid => self.snapshot(&last?, None, true),
            CheckpointValidity::Suspect if has_better => {
                Err(io::Error::other("the command seems to have failed before it finished writing the checkpoint"))
            }
            CheckpointValidity::Suspect => self.snapshot(&last?, Some(WORKER_NONCE.clone()), true),
            CheckpointValidity::Invalid if self.count == 0 => Ok(None),
            // Send an empty snapshot, so that the next attempt does not resume from the ones that were already sent.
            CheckpointValidity::Invalid => {
                self.copy(&CheckpointSnapshot::default(), CheckpointNotes::default(), true).map(Some)
            }
        }
    }

    /// Copies the checkpoint for upload. Returns `None` if it is empty or unchanged since the last save.
    fn snapshot(
        &self,
        version: &CheckpointSnapshot,
        only_for: Option<String>,
        has_ended: bool,
    ) -> io::Result<Option<CheckpointCopy>> {
        if version.is_empty() || *version == self.saved && !has_ended {
            return Ok(None);
        }
        let only_for = if self.checkpoint.has_violations() { Some(WORKER_NONCE.clone()) } else { only_for };
        let notes = CheckpointNotes {
            unkept: self.checkpoint.unsaved_outputs(self.earlier.clone().unwrap_or_default(), version),
            only_for,
        };
        let is_new = *version != self.saved || notes != self.notes;
        is_new.then(|| self.copy(version, notes, has_ended)).transpose()
    }

    fn copy(
        &self,
        version: &CheckpointSnapshot,
        notes: CheckpointNotes,
        has_ended: bool,
    ) -> io::Result<CheckpointCopy> {
        let copy_dir = Checkout::adopt(&self.scratch.join(nonce()));
        mutirao_os::create_scratch_dir(&copy_dir.dir())?;
        std::fs::write(copy_dir.dir().join(NOTES_FILE), serde_json::to_vec(&notes)?)?;
        version.copy(&copy_dir.dir(), has_ended)?;
        Ok(CheckpointCopy(version.clone(), notes, copy_dir))
    }

    fn send(
        &mut self,
        CheckpointCopy(version, notes, copy_dir): &mut CheckpointCopy,
        proceed: KeepaliveFn<'_>,
    ) -> io::Result<()> {
        // The next attempt must not resume from results computed with a modified dataset.
        self.datasets.iter().try_for_each(|dataset| dataset.check())?;
        let mut files = copy_dir.outputs(self.run_files.instructions.max_bytes)?;
        let unfit =
            |name| format!("{name:?} links outside the job's directory, or exceeds the master's --max-file-bytes");
        if let Some(why) = files.refusals.pop().or(files.left_behind.pop().map(unfit)) {
            return Err(refused(why));
        }
        let folder =
            Folder { roots: vec![listing::write(&files.tree, &mut files.local.listings)], ..Folder::default() };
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
            let template = LinkRequest { saving: Some(true), checkpoint: Some(self.count), ..peer.template.clone() };
            let peer = TransferPeer { pool, template, keepalive, progress, ..peer };
            if version.is_empty()
                && let Some(root) = self.run_files.first_checkpoint.get()
            {
                let first = Folder { roots: vec![*root], ..Folder::default() };
                // An empty version withdraws this attempt's checkpoints, so upload the one from which it started. If
                // that one's files have left the cache, send the empty version, and the next attempt starts from
                // scratch.
                if peer.put(vec![first], &[], &mut self.run_files.shared.store.reader(), &|_| {}).is_ok() {
                    return Ok(());
                }
            }
            peer.put(vec![folder], &[], &mut &files.local, &|_| {})
        })?;
        self.saved = version.clone();
        self.notes = notes.clone();
        Ok(())
    }
}
