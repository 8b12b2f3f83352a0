//! Sends the changes of jobs to the disk, and reports them once they are durable.

use mutirao_state_machine::{JobNumber, JobSpec, JobWrite, Output, Ticket};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{ErrorCode, EventKind, JobOptions, JobStatus, JobTask, MAX_QUOTE, quote};

use super::Notice;
use super::disk::Kind;
use super::job::State;
use super::moment::Moment;
use super::state_machine::{Queue, refusal, unstored};

impl Queue {
    /// Reports that all writes up to this ticket are durable, except those that were reported as failed.
    pub fn written(&mut self, through: Ticket, now: Time) {
        let mut any = false;
        while let Some(flight) = self.disk.landed(through) {
            any = true;
            match flight.kind {
                Kind::Put => {
                    self.table.change_writes(flight.number, |job| job.writes = 0);
                    self.note_change(flight.number);
                    if !self.is_uncopied(flight.number) {
                        self.accept(flight.number, now);
                    }
                }
                Kind::State => {
                    self.table.change_writes(flight.number, |job| job.writes = job.writes.saturating_sub(1));
                    self.settle(flight.number);
                    self.open_gate(flight.number, now);
                }
                Kind::Start => self.start_written(flight.number, false, now),
                Kind::Remove | Kind::Rewrite | Kind::Note => {}
            }
        }
        if any && self.disk.recovers(through) {
            self.out.event(EventKind::StoreWell, None, "the disk writes again".to_owned());
        } else if let Some(took) = self.disk.catches_up(now) {
            self.out.event(
                EventKind::StoreWell,
                None,
                format!("the disk keeps up again; it was slow for {} s", Seconds(took)),
            );
        }
        self.flush(now);
    }

    /// Reports that these writes have failed. New jobs among them are refused; other writes are repeated later.
    pub fn write_failed(&mut self, from: Ticket, through: Ticket, reason: &str, now: Time) {
        let (failed, begins) = self.disk.failed(from, through, reason, now);
        if begins {
            let reason = quote(reason, MAX_QUOTE);
            let detail = format!("the disk refuses to write: {reason}; new jobs are refused until it works");
            self.out.event(EventKind::StoreFailed, None, detail);
        }
        for flight in failed {
            match flight.kind {
                Kind::Put => {
                    let error = refusal(JobTask::Submit, ErrorCode::StoreFailed, unstored(reason));
                    if let Some(job) = self.drop_job(flight.number) {
                        self.close_lane(job.pair);
                        self.names.give_back(job.pair);
                    }
                    self.out.notice(Notice::Refused { number: flight.number, error });
                }
                Kind::State => {
                    let kept = self.table.change_writes(flight.number, |job| {
                        job.writes = job.writes.saturating_sub(1);
                        job.postponed = true;
                    });
                    if kept.is_some() {
                        self.disk.postpone(flight.number, Kind::State);
                    }
                }
                Kind::Remove | Kind::Rewrite => self.disk.postpone(flight.number, flight.kind),
                Kind::Start => self.start_written(flight.number, true, now),
                Kind::Note => {}
            }
        }
    }

    /// Makes the state of a job durable.
    pub(super) fn save(&mut self, number: JobNumber, now: Time) {
        if !self.is_durable() {
            return self.settle(number);
        }
        self.note_change(number);
        self.store(number, now);
    }

    /// Writes the state of a job to this disk.
    pub(super) fn store(&mut self, number: JobNumber, now: Time) {
        if self.disk.failure().is_some() {
            self.table.change_writes(number, |job| job.postponed = true);
            return self.disk.postpone(number, Kind::State);
        }
        self.send_state(number, now);
    }

    fn send_state(&mut self, number: JobNumber, now: Time) {
        let rare = self.table.get(number).and_then(|job| job.rare.as_ref());
        if rare.is_some_and(|rare| rare.is_revision_unstored)
            && let Some(spec) = self.spec_of(number, now)
        {
            self.table.change_writes(number, |job| job.writes += 1);
            let ticket = self.disk.send(number, Kind::State, now);
            self.out.output(Output::Write { ticket, write: Box::new(JobWrite::Put { number, spec }) });
        }
        let state = self.table.change_writes(number, |job| {
            job.postponed = false;
            job.writes += 1;
            job.stored()
        });
        if let Some(state) = state {
            let ticket = self.disk.send(number, Kind::State, now);
            self.out.output(Output::Write { ticket, write: Box::new(JobWrite::State { number, state }) });
        }
    }

    pub(super) fn send_remove(&mut self, number: JobNumber, now: Time) {
        if !self.is_durable() {
            return;
        }
        let ticket = self.disk.send(number, Kind::Remove, now);
        self.out.output(Output::Write { ticket, write: Box::new(JobWrite::Remove { number }) });
    }

    /// Changes options of a job that do not decide its lane, and stores them.
    pub(super) fn change_options(&mut self, number: JobNumber, now: Time, change: impl FnOnce(&mut JobOptions)) {
        self.table.change(number, |job| change(&mut job.rare.get_or_insert_default().stored.options));
        // If the first write of a new job fails, no second one must bring it back.
        if self.is_accepted(number) {
            self.rewrite(number, now);
        }
    }

    /// Sends a write of [`Kind::Rewrite`].
    pub(super) fn rewrite(&mut self, number: JobNumber, now: Time) {
        if !self.is_durable() {
            return;
        }
        let put = self.spec_of(number, now).map(|spec| JobWrite::Put { number, spec });
        let counts = || self.batches.counter_state(number).map(|state| JobWrite::State { number, state });
        if let Some(write) = put.or_else(counts) {
            let ticket = self.disk.send(number, Kind::Rewrite, now);
            self.out.output(Output::Write { ticket, write: Box::new(write) });
        }
    }

    /// The description of a job with options, for a second `Put`, whose delay tells the store its age.
    fn spec_of(&self, number: JobNumber, now: Time) -> Option<JobSpec> {
        let job = self.table.get(number)?;
        let age_on_arrival = self.original(number).map(|original| original.age).unwrap_or_default();
        Some(JobSpec {
            service: self.names.service(job.pair).clone(),
            method: self.names.method(job.pair).clone(),
            params: job.params(),
            priority: job.priority,
            delay: Moment::at(now).since(job.accepted).saturating_sub(age_on_arrival),
            timeout: job.timeout(),
            attempts: job.attempts,
            key: Some(job.rare.as_ref()?.stored.join(job.key.as_deref())),
        })
    }

    /// The ticket of the newest write.
    pub fn last_write(&self) -> Ticket {
        self.disk.last
    }

    /// Whether all writes up to this ticket are durable.
    pub fn has_written(&self, ticket: Ticket) -> bool {
        self.disk.has_written(ticket)
    }

    /// Sends the postponed writes that the disk can take now.
    pub(super) fn flush(&mut self, now: Time) {
        for (number, kind) in self.disk.due(now) {
            match kind {
                Kind::State => self.send_state(number, now),
                Kind::Rewrite => self.rewrite(number, now),
                _ => self.send_remove(number, now),
            }
        }
    }

    /// If all writes of a job are done, reports that, and how the job has ended.
    pub(super) fn settle(&mut self, number: JobNumber) {
        let settled = self.table.change_shown(number, |job| {
            if !job.is_settled() {
                return None;
            }
            if let Some(rare) = &mut job.rare {
                rare.is_revision_unstored = false;
                if let Some(set) = rare.replaced.take() {
                    self.out.notice(Notice::FilesUnused(*set));
                }
            }
            self.ends.note(number, job, &self.names);
            let State::Ended(end) = &mut job.state else { return Some(None) };
            end.shown = end.status;
            if std::mem::take(&mut end.is_from_copy) {
                self.copied.ended_elsewhere.0 += u64::from(end.status == JobStatus::Ok);
                self.copied.ended_elsewhere.1 += u64::from(matches!(end.status, JobStatus::Nok | JobStatus::Buried));
            }
            Some(std::mem::take(&mut job.untold).then_some((job.pair, end.status)))
        });
        let Some(new_end) = settled.flatten() else { return };
        if let Some((pair, status)) = new_end {
            self.table.by_service.of(pair).reached[status as usize] += 1;
        }
        let tells = new_end.is_some_and(|(_, status)| !self.mute || status != JobStatus::Ok);
        self.tell_gates(number, false);
        if let Some(job) = self.table.get(number).filter(|_| tells) {
            let (kind, detail) = self.describe_end(number, job);
            let worker = match &job.state {
                State::Ended(end) => end.worker.clone(),
                _ => None,
            };
            self.out.notice(Notice::Ended { job: self.id(number), kind, detail, worker });
        }
        self.out.notice(Notice::Settled(number));
    }
}
