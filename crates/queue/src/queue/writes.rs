//! Sends the changes of jobs to the disk, and reports them once they are durable.

use mutirao_state_machine::{JobNumber, JobWrite, Output, Ticket};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{ErrorCode, EventKind, JobStatus, JobTask, MAX_QUOTE, quote};

use super::Notice;
use super::disk::Kind;
use super::job::State;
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
                Kind::Remove | Kind::Note => {}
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
                Kind::Remove => self.disk.postpone(flight.number, Kind::Remove),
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
        if let Some(spec) = self.unstored_spec(number, now) {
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
        let ticket = self.disk.send(number, Kind::Remove, now);
        self.out.output(Output::Write { ticket, write: Box::new(JobWrite::Remove { number }) });
    }

    /// Sends the postponed writes that the disk can take now.
    pub(super) fn flush(&mut self, now: Time) {
        for (number, kind) in self.disk.due(now) {
            match kind {
                Kind::State => self.send_state(number, now),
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
            self.out.notice(Notice::Ended { kind, detail, worker });
        }
        self.out.notice(Notice::Settled(number));
    }
}
