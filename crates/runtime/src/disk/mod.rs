//! Hands the node's persistent state to the threads that write it to disk. Nothing here blocks after startup. Write
//! results reach the core through the mailbox.

mod history;
pub(crate) mod stores;
mod values;

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use mutirao_core::{CoreView, Input, Startup};
use mutirao_loans::course;
use mutirao_state_machine::course_state::CourseState;
use mutirao_state_machine::{GroupWrite, GroupWriteSeq, JobWrite, StoredState, WriteSeq};
use mutirao_store::credit::CreditStore;
use mutirao_store::guests::GuestWriter;
use mutirao_store::peers::PeersStore;
use mutirao_store::{DataDir, Writer};
use mutirao_wire::credit::CreditTotals;
use mutirao_wire::time::Time;
use mutirao_wire::usage::ResourceUsage;
use mutirao_wire::{DialectMemory, Role};

use self::history::HistorySaver;
use self::stores::{GroupLog, Jobs, group_input, job_input};
use self::values::ValueSaver;
use crate::event_loop::driver::CoreDriver;
use crate::event_loop::mailbox::{LoopMessage, MailboxSender};
use crate::event_loop::scheduler::LoopScheduler;
use crate::event_loop::timers::TimerOwner;
use crate::{Settings, random};

/// While jobs are waiting for slots, the records of finished commands are buffered for this long and written together.
/// This does not delay the next job. Syncing the disk for each record would be a large part of the master's cost for a
/// short command.
const END_BATCH_DELAY: Duration = Duration::from_millis(10);

/// The end of a Python call is buffered only while this many similar jobs wait. A caller that keeps few calls open
/// needs the result to submit the next one.
const MIN_CALL_BACKLOG: u64 = 32;

/// Whether a write may be buffered for [`END_BATCH_DELAY`].
fn may_wait(write: &JobWrite, node: CoreView<'_>) -> bool {
    let JobWrite::State { number, state: StoredState::Ended(end) } = write else { return false };
    let Some(result) = &end.result else { return false };
    // Only a command with a process of its own reports its usage.
    if ResourceUsage::from_result(result).is_some() {
        node.waiting_classes().next().is_some()
    } else {
        node.commands_waiting_like(*number) >= MIN_CALL_BACKLOG
    }
}

/// A node's persistent stores. There are none with `--ephemeral`, and most exist only on masters.
pub(crate) struct NodeStores {
    dir: Option<DataDir>,
    jobs: Option<Box<dyn Jobs>>,
    group: Option<Box<dyn GroupLog>>,
    /// Whether to flush the queued job and group writes at the end of this loop iteration.
    must_flush: bool,
    /// When to flush the delayed writes, or [`Time::FAR`] if there are none.
    flush_at: Time,
    history: Option<HistorySaver>,
    pub(crate) values: ValueSaver,
    credit: Option<CreditStore>,
    guests: GuestWriter,
    pub(crate) peers: Option<PeersStore>,
    /// Stores the dialects of peers, and keeps the state directory locked.
    writer: Option<Writer>,
}

impl NodeStores {
    /// Opens the stores in the state directory, and loads their contents into `startup`.
    pub(crate) fn open(
        dir: Option<DataDir>,
        settings: &Settings,
        course: course::CourseSettings,
        startup: &mut Startup,
        now: Time,
    ) -> io::Result<NodeStores> {
        let master_dir = dir.as_ref().filter(|_| settings.config.role == Role::Master);
        let own = &settings.identity.server_id;
        let history = master_dir.map(|dir| HistorySaver::open(dir, own, startup, settings.boot, now)).transpose()?;
        startup.course(course, dir.as_ref().map(mutirao_store::course::load).transpose()?, random());
        let values = ValueSaver::open(master_dir, startup)?;
        let (credit, account) = master_dir.and_then(CreditStore::open).unzip();
        if let Some(account) = account {
            startup.credit = Some(account);
        }
        if let Some(dir) = master_dir {
            startup.guests = Some(mutirao_store::guests::take(dir));
        }
        let (peers, expected) = master_dir.map(PeersStore::open).unzip();
        startup.expected_masters = expected.unwrap_or_default();
        // A master may archive its consensus group to join another, but only if it has never run with a secret or
        // encryption. Without a state directory, allow it only if no group is stored, because the embedding program's
        // store cannot be archived.
        if master_dir.map_or(!startup.has_stored_group(), |dir| !mutirao_store::group::was_protected(dir)) {
            startup.may_be_exercise = true;
        }
        Ok(NodeStores {
            dir,
            jobs: None,
            group: None,
            must_flush: false,
            flush_at: Time::FAR,
            history,
            values,
            credit,
            guests: GuestWriter::default(),
            peers,
            writer: None,
        })
    }

    /// Takes the already opened stores out of `settings`, and starts their threads.
    pub(crate) fn start(&mut self, settings: &mut Settings, mailbox: &MailboxSender) -> io::Result<()> {
        if let Some(jobs) = settings.jobs.take() {
            let mailbox = mailbox.clone();
            self.jobs = Some(jobs.start(Box::new(move |note| mailbox.send(LoopMessage::Input(job_input(note)))))?);
        }
        if let Some(group) = settings.group.take() {
            let mailbox = mailbox.clone();
            self.group = Some(group.start(Box::new(move |note| mailbox.send(LoopMessage::Input(group_input(note)))))?);
        }
        self.writer = settings.writer.take();
        Ok(())
    }

    /// Records that this master, whose state was restored from a backup, has caught up with its group.
    pub(crate) fn record_caught_up(&self) {
        if let Some(Err(error)) = self.dir.as_ref().map(mutirao_store::jobs::mark_caught_up) {
            log::warn!(
                target: crate::LOG,
                "cannot record that this restored master has caught up with its cluster, so its next start will wait \
                 for the other masters: {error}"
            );
        }
    }

    /// The state directory, if there is one.
    pub(crate) fn path(&self) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.join("."))
    }

    /// The free space on the state directory's disk, if there is a directory and the system reports it.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        crate::os::free_bytes(&self.path()?)
    }

    /// Queues a write to the job store.
    pub(crate) fn write_job(
        &mut self,
        seq: WriteSeq,
        write: Box<JobWrite>,
        core: &mut CoreDriver,
        scheduler: &mut LoopScheduler,
    ) {
        let may_wait = may_wait(&write, core.view());
        match &mut self.jobs {
            Some(jobs) => {
                jobs.push(seq, write);
                if !may_wait {
                    self.must_flush = true;
                } else if self.flush_at == Time::FAR {
                    self.flush_at = scheduler.now + END_BATCH_DELAY;
                    scheduler.timers.arm(self.flush_at, TimerOwner::Flush);
                }
            }
            None => {
                let reason = "this node was started without a job store".to_owned();
                core.defer(Input::WriteFailed { from: seq, through: seq, reason });
            }
        }
    }

    /// Queues a write to the group store.
    pub(crate) fn write_group(&mut self, seq: GroupWriteSeq, write: GroupWrite, core: &mut CoreDriver) {
        match &mut self.group {
            Some(group) => {
                group.push(seq, write);
                self.must_flush = true;
            }
            None => {
                let reason = "this node was started without a group store".to_owned();
                core.defer(Input::GroupTrouble { reason: Some(reason) });
            }
        }
    }

    /// Handles the timer for delayed writes.
    pub(crate) fn on_flush_timer(&mut self) {
        self.must_flush = true;
    }

    /// Flushes this loop iteration's writes to disk as one batch.
    pub(crate) fn flush(&mut self, scheduler: &mut LoopScheduler) {
        if !std::mem::take(&mut self.must_flush) {
            return;
        }
        scheduler.timers.cancel(std::mem::replace(&mut self.flush_at, Time::FAR), TimerOwner::Flush);
        // Flush the group first, because other masters are waiting for its votes and entries.
        if let Some(group) = &mut self.group {
            group.flush();
        }
        if let Some(jobs) = &mut self.jobs {
            jobs.flush();
        }
    }

    /// Saves new history records if a save is due. Called at the end of each loop iteration.
    pub(crate) fn store_history(&mut self, node: CoreView<'_>, scheduler: &mut LoopScheduler) {
        if let Some(saver) = &mut self.history {
            saver.save_if_due(node, &mut scheduler.timers, scheduler.now);
        }
    }

    /// Stores the loans and epochs of generation 2026/2. The core requests one write at a time.
    pub(crate) fn store_course_state(&self, state: Box<CourseState>, scheduler: &LoopScheduler) {
        let Some(dir) = self.dir.clone() else { return };
        scheduler.in_background(
            move || mutirao_store::course::save(&dir, &state),
            |reactor, result| reactor.pass_input(Input::CourseStateStored(result.map_err(|error| error.to_string()))),
        );
    }

    /// Archives the stored state of the consensus group that the core is about to leave.
    pub(crate) fn archive_group(&self, scheduler: &LoopScheduler) {
        let dir = self.dir.clone();
        scheduler.in_background(
            move || dir.as_ref().map(mutirao_store::group::archive).transpose(),
            |reactor, result| {
                if let Ok(Some(path)) = &result {
                    log::info!(target: crate::LOG, "the previous cluster state was moved to {}", path.display());
                }
                reactor.pass_input(Input::GroupArchived(result.map(drop).map_err(|error| error.to_string())));
            },
        );
    }

    pub(crate) fn store_credit(&mut self, totals: Vec<CreditTotals>) {
        if let Some(store) = &mut self.credit {
            store.save(totals);
        }
    }

    pub(crate) fn store_guests(&mut self, node: CoreView<'_>) {
        if let Some(dir) = &self.dir {
            self.guests.save(dir, node.guests_to_persist());
        }
    }

    pub(crate) fn store_dialects(&self, dialects: &DialectMemory) {
        if let Some(writer) = &self.writer {
            writer.save_dialects(dialects);
        }
    }

    /// Queues the data that is otherwise stored only periodically. Called when the loop has ended.
    pub(crate) fn flush_remaining(&mut self, node: CoreView<'_>) {
        if let Some(saver) = &mut self.history {
            saver.save(node);
        }
        // Drop the background writer first, so that it cannot overwrite this final save.
        self.guests = GuestWriter::default();
        if let Some(Err(error)) =
            self.dir.as_ref().map(|dir| mutirao_store::guests::save(dir, &node.guests_to_persist()))
        {
            log::warn!(
                target: crate::LOG,
                "cannot save the list of other masters' jobs that run here, so those jobs will start again from \
                 the beginning: {error}"
            );
        }
        if node.has_unsaved_credit() {
            self.store_credit(node.credit());
        }
    }

    /// Closes the stores, which flush their queues. Returns the writer that still holds the state directory's lock.
    pub(crate) fn close(self) -> Option<Writer> {
        drop((self.group, self.jobs, self.history, self.values, self.credit, self.peers));
        self.writer
    }
}
