//! Monitoring statistics, and the answers to HELLO, WORKERS, STATS and DOCTOR. Their cost grows with the number of
//! peers, workers and methods, but not with the number of jobs.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use mutirao_queue::queue::{Queue, ServiceCounts};
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::doctor::{DiskAnswer, DoctorAnswer, UdpState};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Body, Dialect, ElectAnswer, FailingAnswer, HelloAnswer, JobStatus, LedgerAnswer, MAX_LINE_BYTES, ServerId,
    ServiceStats, StatsAnswer, WorkersAnswer, WorkersReport,
};

use super::slots::why_not_offered;
use super::subjects::StatusReporter;
use crate::report::ReportSchedule;

/// The monitoring figures that `Node::load` and `Node::registry` do not provide.
pub struct Statistics<'a> {
    pub uptime: Duration,
    /// Heartbeats answered since the start.
    pub heartbeats: u64,
    pub workers: WorkersReport,
    pub jobs: &'a [ServiceCounts],
    /// The size of all jobs and results, as `--max-bytes` counts it.
    pub job_bytes: u64,
    /// How long the oldest QUEUED job has waited. Zero if there is none.
    pub oldest_job: Duration,
    /// False while writes of jobs or of the ledger fail or are slow.
    pub disk_works: bool,
    /// `None` if this node takes no part in a consensus group.
    pub group: Option<(ElectAnswer, LedgerAnswer)>,
}

/// The maximum number of failing workers in one answer.
const MAX_FAILING: usize = 20;

/// The length of the throughput history, in seconds.
const THROUGHPUT_SECONDS: usize = 300;

/// The number of jobs finished in each recent second. It needs no timer, because jobs only finish while an input is
/// handled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Throughput {
    second: u64,
    /// The total number of jobs that finished before `second`.
    before: u64,
    /// The counts for the seconds before `second`, most recent first.
    past: VecDeque<u64>,
}

impl Throughput {
    /// Rolls the per-second counters forward to `now`. Call it before handling an input.
    #[inline]
    pub(super) fn advance(&mut self, now: Time, queue: &Queue) {
        let second = now.as_micros() / 1_000_000;
        for _ in (std::mem::replace(&mut self.second, second)..second).take(THROUGHPUT_SECONDS) {
            let ended = self.current(queue);
            self.before += ended;
            self.past.push_front(ended);
            self.past.truncate(THROUGHPUT_SECONDS - 1);
        }
    }

    fn current(&self, queue: &Queue) -> u64 {
        let ends =
            |jobs: &ServiceCounts| [JobStatus::Ok, JobStatus::Nok, JobStatus::Buried].map(|end| jobs.finished(end));
        queue.jobs().counts_by_service().iter().flat_map(ends).sum::<u64>() - self.before
    }
}

impl StatusReporter<'_> {
    /// Answers STATS.
    pub(super) fn stats(&mut self, reply: &Reply, now: Time) {
        let services = self.queue.jobs().counts_by_service().iter().map(|jobs| ServiceStats {
            name: jobs.service.as_ref().map_or("(other)", |name| name.as_str()).to_owned(),
            waiting: jobs.current(JobStatus::Queued) + jobs.current(JobStatus::Delayed),
            running: jobs.current(JobStatus::Running),
            failed: jobs.current(JobStatus::Nok) + jobs.current(JobStatus::Buried),
        });
        let ended = [self.throughput.current(self.queue)].into_iter().chain(self.throughput.past.clone()).collect();
        let answer = StatsAnswer { oldest: self.queue.oldest_queued(now), ended, services: services.collect() };
        self.outbox.reply(reply, Body::StatsAnswer(Box::new(answer)));
    }

    /// Answers STATS with `FAILING`, listing each failing worker once.
    pub(super) fn failing(&mut self, reply: &Reply, now: Time) {
        let all = self.scheduler.failing_workers(self.queue, now).chain(self.farm.quarantined());
        let by_worker: BTreeMap<_, _> = all.map(|it| (it.worker.clone(), it)).collect();
        let workers = by_worker.into_values().take(MAX_FAILING).collect();
        self.outbox.reply(reply, Body::FailingAnswer(Box::new(FailingAnswer { workers })));
    }

    /// Answers DOCTOR. The event loop fills in the clock and the secrets. If it has no UDP socket, it also says why.
    pub(super) fn doctor(&mut self, reply: &Reply) {
        let gossip = self.gossip.as_ref().filter(|gossip| gossip.members().live() > 1);
        let answer = DoctorAnswer {
            server_id: self.own.identity.server_id.clone(),
            address: gossip
                .map_or_else(|| self.directory().address_on(reply.link), |it| it.own().profile.address.clone()),
            clock: Duration::ZERO,
            udp: if gossip.is_none_or(|it| it.has_udp()) { UdpState::On } else { UdpState::Unanswered },
            secrets: Vec::new(),
        };
        self.outbox.reply(reply, Body::DoctorAnswer(Box::new(answer)));
    }

    /// Answers a query about the disk. The event loop adds the free space.
    pub(super) fn disk(&mut self, reply: &Reply, now: Time) {
        let ledger_fails = self.group.as_ref().is_some_and(|group| group.is_disk_failing());
        let writes = !ledger_fails && self.queue.disk().problem(now).is_none();
        let files_wait = self.files.awaits_space(now);
        let worker_is_full = self.scheduler.any_worker_disk_full(self.queue, now);
        let (kept_bytes_percent, kept_jobs_percent) = self.queue.retention_usage();
        let answer = DiskAnswer {
            writes,
            free: None,
            caches: None,
            files_wait,
            worker_is_full,
            kept_bytes_percent,
            kept_jobs_percent,
        };
        self.outbox.reply(reply, Body::DiskAnswer(Box::new(answer)));
    }

    pub(super) fn hello(&self, link: LinkId, now: Time) -> HelloAnswer {
        HelloAnswer {
            protocol: mutirao_wire::Protocol::OWN,
            presence: self.description().presence(link),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            dialects: Dialect::ALL.iter().map(|it| it.as_str()).chain(["2026-2"]).map(str::to_owned).collect(),
            line_bytes: MAX_LINE_BYTES as u64,
            secret: self.own.protected,
            uptime: now.since(self.own.started),
            heartbeats: self.outbox.heartbeats,
            interval: self.own.config.interval,
            timeout: self.own.config.timeout,
            supervisor: self.own.config.supervisor.clone(),
            supervisor_reached: self.reports.as_deref().and_then(ReportSchedule::reached),
        }
    }

    pub(super) fn workers(&mut self, reply: &Reply, after: Option<&ServerId>, now: Time) {
        let not_offered = |worker: &ServerId| why_not_offered(self.slots.as_ref()?, self.farm, worker, now);
        let (mut workers, more) = self.farm.view_with_lending(after, &not_offered, now);
        for worker in &mut workers {
            worker.resources = self.farm.listed_resources(&worker.worker);
        }
        let resources = workers.iter_mut().flat_map(|worker| &mut worker.resources);
        for job in resources.flat_map(|it| &mut it.gpus).flat_map(|gpu| &mut gpu.jobs) {
            let options = self.queue.number(&job.attempt.job_id).and_then(|number| self.queue.options_of(number));
            job.user = options.and_then(|options| options.owner.as_deref()).map(str::to_owned).or(job.user.take());
        }
        let answer = WorkersAnswer { server_id: self.own.identity.server_id.clone(), workers, more };
        self.outbox.reply(reply, Body::WorkersAnswer(Box::new(answer)));
    }
}
