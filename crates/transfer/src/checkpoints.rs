//! Receives job checkpoints on the master, and passes them from one attempt to the next.
//!
//! The queue starts the next attempt as soon as one is stopped. When the new attempt asks for its inputs, it is told to
//! wait until the earlier one has reported that it saves nothing more, or has timed out. The queue, the farm and loans
//! can therefore forget a stopped attempt immediately, and a lender has its slot back without waiting for an upload.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use mutirao_core::FileEvent;
use mutirao_files::link::LinkRequest;
use mutirao_files::store::Folder;
use mutirao_files::{Object, refused};
use mutirao_wire::checkpoint::folder_of;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobId, JobStatus, quote};

use crate::Transfers;
use crate::grants::{TransferGrant, WriteGrant, forbidden};

/// How long to wait for a silent attempt. An attempt that is stopping reports every second.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long to wait for an attempt that keeps reporting, beyond the time that its command has after SIGTERM.
const MAX_WAIT: Duration = Duration::from_secs(600);

/// When the master gets a stop signal, the same signal may also have reached the jobs. `SIGNAL_LATENCY` is how long the
/// master takes to learn of that, and `MAX_STOP_DELAY` is the longest that it then waits for their checkpoints.
const SIGNAL_LATENCY: Duration = Duration::from_millis(500);
const MAX_STOP_DELAY: Duration = Duration::from_secs(30);

/// Tracks whether a job's most recently started attempt may still save a checkpoint.
#[derive(Default)]
struct CheckpointSaver {
    /// The attempt number, or 0 if it is not known.
    attempt: u32,
    lender: Option<String>,
    is_done: bool,
    last_seen: Time,
    awaited_since: Option<Time>,
}

/// The attempts that may still save a checkpoint, by job.
#[derive(Default)]
pub(crate) struct CheckpointSavers(BTreeMap<JobId, CheckpointSaver>);

impl CheckpointSavers {
    /// Records that an attempt was assigned. If this is not the job's first attempt and the job is not tracked yet,
    /// assumes that an attempt from before the master's restart may still be saving a checkpoint.
    pub(crate) fn on_assigned(&mut self, attempt: &Attempt) {
        self.0
            .entry(attempt.job_id.clone())
            .or_insert(CheckpointSaver { is_done: attempt.attempt == 1, ..CheckpointSaver::default() });
    }

    fn on_report(&mut self, attempt: &Attempt, lender: Option<String>, is_done: bool, now: Time) {
        let saver = self.0.entry(attempt.job_id.clone()).or_default();
        if saver.attempt < attempt.attempt {
            *saver = CheckpointSaver { attempt: attempt.attempt, lender, ..CheckpointSaver::default() };
        }
        if saver.attempt == attempt.attempt {
            saver.is_done |= is_done;
            saver.last_seen = now;
        }
    }

    /// Records that an attempt's files are arriving. This also resets the silence timeout of the other attempts at the
    /// same lender, because their reports may be queued behind those files.
    pub(crate) fn on_progress(&mut self, attempt: &Attempt, now: Time) {
        let Some(lender) = self.0.get(&attempt.job_id).and_then(|saver| saver.lender.clone()) else { return };
        self.0.values_mut().filter(|it| it.lender.as_ref() == Some(&lender)).for_each(|it| it.last_seen = now);
    }

    /// Whether `attempt` must wait because an earlier attempt may still save a checkpoint.
    fn must_wait(&mut self, job: &JobId, attempt: u32, after_term: Duration, now: Time) -> bool {
        let Some(saver) = self.0.get_mut(job).filter(|it| it.attempt < attempt && !it.is_done) else { return false };
        let since = *saver.awaited_since.get_or_insert(now);
        saver.is_done = saver.last_seen.max(since) + SILENCE_TIMEOUT <= now || since + after_term + MAX_WAIT <= now;
        !saver.is_done
    }

    /// The number of attempts that may still save a checkpoint through this lender.
    pub(crate) fn count_via(&self, lender: &str) -> usize {
        self.0.values().filter(|it| !it.is_done && it.lender.as_deref() == Some(lender)).count()
    }
}

/// A checkpoint that another lab has made gets this second root, which its sender cannot leave out.
fn neighbour_mark() -> Object {
    Object::of(b"")
}

pub(crate) fn is_from_neighbour(checkpoint: &Folder) -> bool {
    checkpoint.roots.get(1) == Some(&neighbour_mark())
}

impl Transfers<'_> {
    /// The job's status, or `None` if it does not use checkpoints or has already succeeded.
    pub(crate) fn status_with_checkpoint(&self, job: &JobId) -> Option<JobStatus> {
        let view = self.host.view();
        view.job_options(job)?.checkpoint.as_ref()?;
        Some(view.files_of(job, self.now)?.1.status).filter(|status| *status != JobStatus::Ok)
    }

    /// Whether this attempt must wait because a newer checkpoint may still arrive. The wait does not count towards its
    /// time limit.
    pub(crate) fn awaits_checkpoint(&mut self, attempt: &Attempt) -> bool {
        let after_term = self.host.view().job_options(&attempt.job_id).and_then(|options| options.stop_grace_period());
        let savers = &mut self.files.savers;
        let waits = after_term.is_some_and(|time| savers.must_wait(&attempt.job_id, attempt.attempt, time, self.now));
        if waits {
            self.notify_file_event(attempt.clone(), FileEvent::AwaitsCheckpoint);
        }
        waits
    }

    /// Whether this lender belongs to another lab. `None` if it is not connected.
    pub(crate) fn is_neighbour(&self, lender: &str) -> Option<bool> {
        let view = self.host.view();
        let mut routes = view.slots().into_iter().flat_map(|slots| slots.routes_to_lenders());
        routes.find(|route| route.partner.as_str() == lender).map(|route| route.is_neighbour)
    }

    /// Authorises a checkpoint upload (`PUT` with `SAVING`). This is allowed even if the attempt was abandoned or the
    /// job has failed.
    pub(crate) fn grant_checkpoint_upload(
        &mut self,
        set: String,
        attempt: Attempt,
        lender: Option<String>,
        request: &LinkRequest,
    ) -> io::Result<TransferGrant> {
        let job = &attempt.job_id;
        if self.status_with_checkpoint(job).is_none() {
            return Err(forbidden(
                "the checkpoint was refused, because the job has finished or does not use --checkpoint",
            ));
        }
        let running = self.host.view().running_attempt(job).map(|(running, _)| running);
        if running.is_some_and(|running| running < attempt.attempt) {
            return Err(forbidden("the checkpoint was refused, because an older attempt of the job is still running"));
        }
        let is_newest = running == Some(attempt.attempt);
        if is_newest && self.files.savers.0.get(job).is_some_and(|saver| saver.attempt > attempt.attempt) {
            self.files.savers.0.remove(job);
        }
        self.files.savers.on_report(&attempt, lender.clone(), request.saving == Some(false), self.now);
        self.notify_file_event(attempt.clone(), FileEvent::Uploading);
        if let Some(why) = &request.unsaved {
            let why = mutirao_wire::text::one_line(&quote(why, 300));
            log::warn!(target: crate::LOG, "attempt {} of job {job} saved no checkpoint: {why}", attempt.attempt);
        }
        let folder = match (request.checkpoint, &request.folders[..]) {
            (None, []) => return Ok(TransferGrant::Nothing { wait: false }),
            (Some(number), [Folder { roots, .. }]) if roots.len() == 1 => {
                let mut roots = roots.clone();
                if lender.as_ref().is_some_and(|lender| self.is_neighbour(lender) != Some(false)) {
                    roots.push(neighbour_mark());
                }
                Folder { set, folder: folder_of(job, attempt.attempt, number), roots }
            }
            _ => return Err(refused("a CHECKPOINT request needs one item each in FOLDERS and ROOTS, or none")),
        };
        Ok(TransferGrant::Write(WriteGrant { is_newest, ..WriteGrant::for_attempt(attempt, lender, folder) }))
    }

    /// The time until which a master that received a stop signal should wait for final checkpoints, or `None` if it can
    /// stop now.
    pub fn final_checkpoint_deadline(&self, signalled_at: Time) -> Option<Time> {
        let savers = self.files.savers.0.iter().filter(|(_, saver)| saver.attempt > 0);
        let ends = savers.map(|(job, saver)| match self.host.view().running_attempt(job) {
            Some((attempt, is_ending)) if attempt == saver.attempt => {
                signalled_at + if is_ending { MAX_STOP_DELAY } else { SIGNAL_LATENCY }
            }
            // The attempt has finished saving. Wait a little longer, because its worker does not exit until this master
            // has acknowledged the end of the attempt.
            _ if saver.is_done => saver.last_seen + SIGNAL_LATENCY,
            _ => saver.last_seen.max(signalled_at) + SILENCE_TIMEOUT / 4,
        });
        let until = ends.max()?.min(signalled_at + MAX_STOP_DELAY);
        (self.now < until).then_some(until)
    }

    /// Stops tracking checkpoints for jobs that will not run again.
    pub(crate) fn prune_savers(&mut self) {
        let mut savers = std::mem::take(&mut self.files.savers);
        savers.0.retain(|job, _| self.status_with_checkpoint(job).is_some());
        self.files.savers = savers;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempt(attempt: u32) -> Attempt {
        Attempt { job_id: JobId::new("a-1-1").unwrap(), attempt }
    }

    fn waits(savers: &mut CheckpointSavers, nth: u32, at: Duration) -> bool {
        savers.on_assigned(&attempt(nth));
        savers.must_wait(&attempt(nth).job_id, nth, Duration::ZERO, Time::ZERO + at)
    }

    #[test]
    fn a_checkpoint_is_awaited_until_the_attempt_that_has_run_last_is_done() {
        let mut savers = CheckpointSavers::default();
        assert!(!waits(&mut savers, 1, Duration::ZERO) && !waits(&mut savers, 2, Duration::ZERO));
        savers.on_report(&attempt(2), None, false, Time::ZERO);
        savers.on_report(&attempt(1), None, true, Time::ZERO);
        assert!(waits(&mut savers, 3, MAX_WAIT) && waits(&mut savers, 4, MAX_WAIT));
        savers.on_report(&attempt(2), None, true, Time::ZERO + MAX_WAIT);
        savers.on_report(&attempt(2), None, false, Time::ZERO + MAX_WAIT);
        assert!(!waits(&mut savers, 4, MAX_WAIT));
    }

    #[test]
    fn the_wait_for_a_checkpoint_ends_after_silence_and_has_a_limit() {
        let mut savers = CheckpointSavers::default();
        assert!(waits(&mut savers, 2, Duration::ZERO), "after a restart, the first attempt is not known");
        assert!(!waits(&mut savers, 2, SILENCE_TIMEOUT));
        for (at, expected) in [(SILENCE_TIMEOUT, true), (MAX_WAIT, true), (MAX_WAIT + SILENCE_TIMEOUT, false)] {
            savers.on_report(&attempt(2), None, false, Time::ZERO + at);
            assert_eq!(waits(&mut savers, 3, at), expected);
        }
    }
}
