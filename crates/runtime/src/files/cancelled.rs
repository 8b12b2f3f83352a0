//! A master takes the files of a cancelled job, which arrive after the job has ended.
//!
//! The queue and the loans forget a stopped attempt at once, so no slot waits for the upload. Only a client that asks
//! for the outputs waits, until the worker has finished or fallen silent.

use std::io::{self, ErrorKind};
use std::time::Duration;

use mutirao_files::link::Request;
use mutirao_files::store::{Folder, Scope};
use mutirao_sorted::SortedMap;
use mutirao_state_machine::LinkId;
use mutirao_wire::files::{attempt_of, folder_of};
use mutirao_wire::spelling::spelled;
use mutirao_wire::time::Time;
use mutirao_wire::{Attempt, JobStatus};

use super::grants::{Grant, Writing, forbidden};
use crate::event_loop::subjects::Transfers;

/// How long a silent worker is waited for. One that has files to send reports every second.
const SILENCE: Duration = Duration::from_secs(5);

/// The stopped attempts that may still send files: until when, and on which link they were stopped.
#[derive(Default)]
pub(super) struct Stopped(SortedMap<Attempt, (Time, Option<LinkId>)>);

impl Stopped {
    /// Files of an attempt are arriving. Reports from the same lender may be queued behind them.
    pub(super) fn sends(&mut self, attempt: &Attempt, now: Time) {
        let Some(&(_, busy)) = self.0.get(attempt) else { return };
        for (until, _) in self.0.values_mut().filter(|(until, link)| *link == busy && now < *until) {
            *until = now + SILENCE;
        }
    }

    /// How many may send through the lender on this link.
    pub(super) fn behind(&self, lender: LinkId, now: Time) -> usize {
        self.0.values().filter(|(until, link)| *link == Some(lender) && now < *until).count()
    }

    pub(super) fn forget_silent(&mut self, now: Time) {
        self.0.retain(|_, (until, _)| now < *until);
    }
}

impl Transfers<'_> {
    /// Notes that the worker or lender on this link is told to stop an attempt.
    pub(super) fn expect_files_of(&mut self, attempt: &Attempt, link: LinkId) {
        if self.has_directory(&attempt.job_id) {
            self.files.stopped.0.insert(attempt.clone(), (self.scheduler.now + SILENCE, Some(link)));
            self.files.is_used(self.scheduler.now);
        }
    }

    /// Whether the files of a cancelled job are on their way to this folder.
    pub(super) fn awaits_files(&self, folder: &str) -> bool {
        let now = self.scheduler.now;
        let Some(attempt) = attempt_of(folder) else { return false };
        self.files.stopped.0.get(&attempt).is_some_and(|(until, _)| now < *until)
            && self
                .core
                .view()
                .files_of(&attempt.job_id, now)
                .is_some_and(|(_, job)| job.status == JobStatus::Cancelled)
    }

    /// Decides about a `PUT` with `STOPPED`. A worker does not know why its attempt was stopped, so it always asks.
    pub(super) fn grant_to_stopped(
        &mut self,
        folder: &str,
        lender: Option<String>,
        request: &Request,
    ) -> io::Result<Grant> {
        let unwanted = || forbidden("the job was not cancelled during this attempt");
        let now = self.scheduler.now;
        let view = self.core.view();
        let attempt = attempt_of(folder).ok_or_else(unwanted)?;
        let found = view.files_of(&attempt.job_id, now).filter(|(_, job)| job.attempt == attempt.attempt);
        let (set, job) = found.ok_or_else(unwanted)?;
        match job.status {
            JobStatus::Cancelled => {}
            JobStatus::Running if !view.runs(&attempt) => {
                return Err(io::Error::new(ErrorKind::ResourceBusy, "the end of the job is not stored yet"));
            }
            _ => return Err(unwanted()),
        }
        let (until, _) = self.files.stopped.0.entry(attempt.clone()).or_default();
        *until = if request.stopped == Some(true) { now + SILENCE } else { now };
        let Some(root) = request.folders.first().and_then(|folder| folder.roots.first()) else {
            return Ok(Grant::Nothing { wait: false });
        };
        let folders = vec![Folder { set: set.to_string(), folder: folder_of(&job), roots: vec![*root] }];
        let scope = Scope::of(&spelled("workers %", &[&lender]).0);
        Ok(Grant::Write(Writing { scope, folders, hold: None, attempt: Some(attempt), is_newest: false }))
    }
}
