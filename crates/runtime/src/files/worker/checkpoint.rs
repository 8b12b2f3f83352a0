//! Saves the checkpoint of a run at the master of its job: now and then while the command runs, and when it has ended.
//! That goes on after the run was stopped, and a worker that stops waits for it.

use std::cell::Cell;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, TryRecvError, bounded};
use mutirao_auth::nonce;
use mutirao_files::link::{Peer, Pool, Request};
use mutirao_files::store::Folder;
use mutirao_files::worker::Checkout;
use mutirao_files::{AWAY, Pulse, listing, refused, stopped};
use mutirao_service::checkpoint::{Checkpoint, Trust, Version};
use mutirao_state_machine::{Outcome, RunId};
use mutirao_wire::checkpoint::{NOTES_FILE, Unkept};

use super::Supply;
use super::resuming::{Notes, THIS_WORKER};
use crate::event_loop::subjects::Transfers;
use crate::files::{Files, HOUR};

/// The pause between two saves is as long as the command has run, within these limits.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(600);

/// How often the checkpoint is looked at, and how often a run that is ending tells its master that it is still there.
const BEAT: Duration = Duration::from_secs(1);

/// The thread that saves, as its run sees it. Each channel speaks by being closed.
pub(super) struct Saving {
    running: Sender<()>,
    /// Is closed when the directory of the run is not needed any more.
    copied: Receiver<()>,
    /// First gets the error, if the last checkpoint is not saved.
    saved: Receiver<String>,
}

impl Saving {
    /// Says that the command has ended. A run that is still wanted waits until its checkpoint is saved.
    pub(super) fn finish(self, supply: &Supply, outcome: &mut Outcome) {
        drop(self.running);
        let _ = self.copied.recv();
        let unsaved = crossbeam_channel::select! {
            recv(self.saved) -> why => why.ok(),
            recv(supply.stop) -> _ => None,
        };
        if let (Some(why), Outcome::Failed { detail, .. }) = (unsaved, outcome) {
            *detail += &format!("; its last checkpoint is not saved: {why}");
        }
    }
}

impl Files {
    /// Whether a command is using the time that it has asked for to stop, or a checkpoint is not saved yet.
    pub(crate) fn are_being_saved(&self) -> bool {
        self.saving > 0 || self.runs.values().any(|run| run.supply.order.stop_within_ms.is_some())
    }
}

impl Transfers<'_> {
    /// Begins to save the checkpoint of a run that has started, if it has one.
    pub(super) fn keep_checkpoint(&mut self, run: RunId) {
        let Some(entry) = self.files.runs.get_mut(&run) else { return };
        let Some(checkpoint) = entry.workspace.checkpoint.clone() else {
            return;
        };
        let (running, ended) = bounded(0);
        let (copying, copied) = bounded(0);
        let (failure, saved) = bounded(1);
        entry.saving = Some(Saving { running, copied, saved });
        let supply = Arc::clone(&entry.supply);
        let scratch = self.files.scratch.clone();
        let earlier = entry.workspace.unkept.get().cloned();
        let saver = Saver {
            datasets: entry.workspace.datasets.get().cloned().unwrap_or_default(),
            supply,
            checkpoint,
            earlier,
            notes: Notes::default(),
            scratch,
            ended,
            count: 0,
            saved: Version::default(),
        };
        self.files.saving += 1;
        self.on_thread(
            move || saver.run(copying, &failure),
            |transfers, result| {
                transfers.files.saving -= 1;
                if let Err(error) = result {
                    log::warn!(target: crate::LOG, "the last checkpoint of a job is not saved: {error}");
                }
            },
        );
    }
}

impl Supply {
    /// Tells the master whether this attempt may save more, and why it has not saved. That is given up soon, because
    /// the master does not wait long for a silent attempt.
    fn say(&self, pool: &Pool, may_save: bool, unsaved: Option<String>) {
        let until = Instant::now() + 5 * BEAT;
        let pulse = &|| if Instant::now() < until { Ok(()) } else { Err(stopped()) };
        let _: io::Result<()> = self.with_peer(|peer| {
            let about = Request { saving: Some(may_save), unsaved, ..peer.about.clone() };
            Peer { pool, about, pulse, ..peer }.put(Vec::new(), &[], &mut self.shared.store.reader(), &|_| {})
        });
    }
}

fn is_closed(channel: &Receiver<()>) -> bool {
    channel.try_recv() == Err(TryRecvError::Disconnected)
}

/// A version of the checkpoint, in a directory that nothing else writes.
struct Snapshot(Version, Notes, Checkout);

struct Saver {
    supply: Arc<Supply>,
    checkpoint: Arc<Checkpoint>,
    datasets: Vec<Arc<dyn mutirao_service::Dataset>>,
    /// `None` unless the attempt has begun with a checkpoint.
    earlier: Option<Unkept>,
    scratch: PathBuf,
    ended: Receiver<()>,
    /// How many uploads it has begun.
    count: u32,
    /// What the master has.
    saved: Version,
    notes: Notes,
}

impl Saver {
    fn run(mut self, copying: Sender<()>, failure: &Sender<String>) -> io::Result<()> {
        let _speaking = self.speak()?;
        let unsent = self.save_now_and_then();
        let last = self.last_snapshot();
        self.checkpoint.discard_reserve();
        drop(copying);
        let (snapshot, found) = match last {
            Ok(snapshot) => (snapshot, Ok(())),
            Err(error) => (unsent, Err(error)),
        };
        let until = Instant::now() + HOUR;
        let in_time = &|| if Instant::now() < until { Ok(()) } else { Err(io::Error::other("it took over an hour")) };
        let result = found.and(snapshot.map_or(Ok(()), |mut snapshot| self.send(&mut snapshot, in_time)));
        let unsaved = result.as_ref().err().map(ToString::to_string);
        self.supply.say(&Pool::default(), false, unsaved.clone());
        let _ = unsaved.map(|why| failure.send(why));
        result
    }

    /// Announces the attempt, and keeps the next one waiting from its stop until the returned channel is closed.
    fn speak(&self) -> io::Result<Sender<()>> {
        let (speaking, done) = bounded::<()>(0);
        let supply = Arc::clone(&self.supply);
        let ended = self.ended.clone();
        let speak = move || {
            supply.say(&Pool::default(), true, None);
            // All shared links may be busy with uploads.
            let pool = Pool::default();
            while done.recv_timeout(BEAT) == Err(RecvTimeoutError::Timeout) {
                if is_closed(&ended) || is_closed(&supply.stop) {
                    supply.say(&pool, true, None);
                }
            }
        };
        std::thread::Builder::new().name("files".into()).spawn(speak).map(|_| speaking)
    }

    /// Returns when the command has ended, with a snapshot that has not reached the master.
    fn save_now_and_then(&mut self) -> Option<Snapshot> {
        let begun = Instant::now();
        let ended = self.ended.clone();
        let mut due = begun + FIRST_PAUSE;
        let mut unsent = None;
        let mut copy_at = begun;
        while ended.recv_timeout(BEAT) == Err(RecvTimeoutError::Timeout) {
            if copy_at <= Instant::now() {
                copy_at = self.checkpoint.keep_recent(copy_at.elapsed()).unwrap_or(copy_at);
            }
            let is_due = due <= Instant::now();
            // It also looks when nothing is due, to know a whole checkpoint if the command is killed.
            let take = |version: &Version| if is_due { self.snapshot(version, None, false) } else { Ok(None) };
            let Some(taken) = self.checkpoint.while_whole(due.elapsed(), take) else { continue };
            let Some(snapshot) = taken.transpose() else {
                due = due.max(Instant::now());
                continue;
            };
            let is_running = &|| if is_closed(&ended) { Err(stopped()) } else { Ok(()) };
            match snapshot.and_then(|snapshot| self.send(unsent.insert(snapshot), is_running)) {
                Ok(()) => unsent = None,
                Err(_) if is_closed(&ended) => {}
                Err(error) => {
                    log::warn!(target: crate::LOG, "a checkpoint of a job is not saved: {error}");
                    self.supply.say(&self.supply.pool, true, Some(error.to_string()));
                }
            }
            due = Instant::now() + begun.elapsed().clamp(FIRST_PAUSE, MAX_PAUSE);
        }
        unsent
    }

    /// What the next attempt should find, unless the master has that already.
    fn last_snapshot(&self) -> io::Result<Option<Snapshot>> {
        let last = self.checkpoint.last();
        let has_better = self.saved.has_bytes() || self.earlier.is_some() && self.checkpoint.has_begun_with_bytes();
        match self.checkpoint.trust(last.as_ref().unwrap_or(&Version::default())) {
            Trust::Sound => self.snapshot(&last?, None, true),
            Trust::Doubtful if has_better => {
                Err(io::Error::other("the command seems to have failed before it had written it"))
            }
            Trust::Doubtful => self.snapshot(&last?, Some(THIS_WORKER.clone()), true),
            Trust::Void if self.count == 0 => Ok(None),
            // A snapshot without files takes back those that were sent.
            Trust::Void => self.copy(&Version::default(), Notes::default(), true).map(Some),
        }
    }

    /// `None` if there is nothing new.
    fn snapshot(&self, version: &Version, only_for: Option<String>, has_ended: bool) -> io::Result<Option<Snapshot>> {
        if version.is_empty() || *version == self.saved && !has_ended {
            return Ok(None);
        }
        let only_for = if self.checkpoint.is_in_doubt() { Some(THIS_WORKER.clone()) } else { only_for };
        let notes =
            Notes { unkept: self.checkpoint.unkept(self.earlier.clone().unwrap_or_default(), version), only_for };
        let is_new = *version != self.saved || notes != self.notes;
        is_new.then(|| self.copy(version, notes, has_ended)).transpose()
    }

    fn copy(&self, version: &Version, notes: Notes, has_ended: bool) -> io::Result<Snapshot> {
        let place = Checkout::of(&self.scratch.join(nonce()));
        mutirao_os::create_scratch_dir(&place.dir())?;
        std::fs::write(place.dir().join(NOTES_FILE), serde_json::to_vec(&notes)?)?;
        version.copy(&place.dir(), has_ended)?;
        Ok(Snapshot(version.clone(), notes, place))
    }

    fn send(&mut self, Snapshot(version, notes, place): &mut Snapshot, go_on: Pulse<'_>) -> io::Result<()> {
        // The next attempt must not go on from what was computed with changed data.
        self.datasets.iter().try_for_each(|dataset| dataset.check())?;
        let mut files = place.outputs(self.supply.order.max_bytes)?;
        let unfit = |name| format!("{name:?} is a link that leads out, or exceeds the master's --max-file-bytes");
        if let Some(why) = files.refusals.pop().or(files.left_behind.pop().map(unfit)) {
            return Err(refused(why));
        }
        let folder =
            Folder { roots: vec![listing::write(&files.tree, &mut files.local.listings)], ..Folder::default() };
        self.count += 1;
        let moved = Cell::new(Instant::now());
        let progress = &|_| moved.set(Instant::now());
        let pulse =
            &|| if moved.get().elapsed() < AWAY { go_on() } else { Err(io::Error::other("its master is away")) };
        // With a link of its own, it does not wait behind other transfers.
        let pool = &Pool::default();
        self.supply.with_peer(|peer| {
            let about = Request { saving: Some(true), checkpoint: Some(self.count), ..peer.about.clone() };
            let peer = Peer { pool, about, pulse, progress, ..peer };
            if version.is_empty()
                && let Some(root) = self.supply.first_checkpoint.get()
            {
                let first = Folder { roots: vec![*root], ..Folder::default() };
                // If its files have left the cache, the next attempt begins from nothing.
                if peer.put(vec![first], &[], &mut self.supply.shared.store.reader(), &|_| {}).is_ok() {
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
