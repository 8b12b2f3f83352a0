//! Tracks the demand for *pending workers*: workers that do not exist yet, but that a Slurm login node could start. The
//! master counts the waiting jobs that they could run, and tells those jobs' users what they are waiting for. Nothing
//! is persisted, because login nodes keep polling.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_conventions::software;
use mutirao_queue::queue::JobClassId;
use mutirao_scheduler::JobRequirements;
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::cause::Cause;
use mutirao_wire::needs::{MAX_WORKER_RESOURCES, WorkerResources};
use mutirao_wire::software::ShellFeatures;
use mutirao_wire::time::Time;
use mutirao_wire::time_left::TimeLeft;
use mutirao_wire::{MAX_JOB_TIME, MAX_SLOTS, Needs, ServerId, WorkerState, quote};
use serde::{Deserialize, Serialize};

use super::own_state::OwnState;
use super::subjects::WaitExplainer;
use super::view::CoreView;

/// How long an announcement stays valid. A login node may be silent for a minute while it waits for Slurm.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(75);

/// The limit for [`PendingWorker::recent_workers`].
const MAX_RECENT_WORKERS: usize = 32;

/// The resources that a pending worker would offer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PendingWorker {
    pub slots: u32,
    /// The memory in bytes.
    pub memory: u64,
    /// The named resources, each as `NAME` or `NAME=COUNT`.
    pub named: Vec<String>,
    /// Whether it cannot show a project at its own path.
    pub lacks_own_path: bool,
    /// The services offered. `None` if it may offer any.
    pub services: Option<Vec<String>>,
    /// The worker's lifetime in seconds. `None` if unknown.
    pub seconds: Option<u64>,
    /// Whether a real worker has confirmed these values. Until then, the pending worker is assumed to have any
    /// software.
    pub is_known: bool,
    /// The ids of the most recent real workers of this kind. If a workload has failed on them, no more such workers are
    /// started for it.
    #[serde(rename = "predecessors")]
    pub recent_workers: Vec<String>,
}

/// A login node's announcement to a master of the workers that it can start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginAnnouncement {
    /// The login node's name in the lab.
    pub member: String,
    /// One entry per kind of allocation. Each job is counted towards the first kind that fits it.
    pub pending_workers: Vec<PendingWorker>,
    /// The login node's status, as a phrase to print after its name.
    pub status_text: String,
}

/// A master's answer to a login node: the waiting jobs for each kind of pending worker.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct AllocationBacklog {
    /// The backlog for the first kind of worker.
    #[serde(flatten)]
    pub first: BacklogShare,
    pub further: Vec<BacklogShare>,
    /// Those of the workers named in the login node's request that are connected to this master, by name.
    pub workers: BTreeMap<String, ConnectedWorker>,
}

/// The waiting jobs that count towards one kind of pending worker.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogShare {
    /// `jobs` is the number of waiting jobs that could start on workers of this kind. `wanted` is the number of workers
    /// needed to run them.
    pub jobs: u64,
    pub wanted: usize,
    /// If some suitable jobs were not counted because they keep failing on such workers, the reason.
    pub failing: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ConnectedWorker {
    pub id: String,
    pub is_idle: bool,
    pub has_worked: bool,
    pub offers: PendingWorker,
}

impl PendingWorker {
    /// Formats a worker's named resources for the field `named`.
    pub fn names_in(resources: &WorkerResources) -> Vec<String> {
        let all = resources.named.all().iter();
        all.map(|(name, count)| count.map_or_else(|| name.to_string(), |count| format!("{name}={count}"))).collect()
    }

    /// Replaces the estimated resources with those that a real worker has reported. If workers of this kind report
    /// different resources, those of the largest are kept.
    pub fn update_from(&mut self, ConnectedWorker { id, offers: reported, .. }: &ConnectedWorker) {
        if !self.recent_workers.contains(id) {
            self.recent_workers.insert(0, id.clone());
            self.recent_workers.truncate(MAX_RECENT_WORKERS);
        }
        let is_smaller = self.is_known && (reported.slots, reported.memory) < (self.slots, self.memory);
        if reported.is_known && !is_smaller {
            let seconds =
                if self.is_known { self.seconds.max(reported.seconds) } else { reported.seconds.or(self.seconds) };
            *self =
                PendingWorker { seconds, recent_workers: std::mem::take(&mut self.recent_workers), ..reported.clone() };
        }
    }

    /// How many jobs of a class such a worker would run concurrently, up to `limit`.
    fn capacity(&self, required: &JobRequirements<'_>, limit: u64) -> u64 {
        let has_service =
            self.services.as_ref().is_none_or(|all| all.iter().any(|name| name == required.service.as_str()));
        let is_excluded = ServerId::new("future").is_some_and(|id| !required.admits(&id, false));
        let whole = self.seconds.map_or(MAX_JOB_TIME, Duration::from_secs);
        if !has_service || is_excluded || !required.time.fits(Some(TimeLeft { left: whole, whole })) {
            return 0;
        }
        // The size of its GPUs is not known yet, so assume that each takes one job.
        let needs = &required.needs.with_whole_gpus();
        let resources = self.resources_for(needs);
        let mut free = FreeResources::new(self.slots.min(MAX_SLOTS), Some(&resources));
        let mut jobs = 0;
        while jobs < limit && free.fits(needs) {
            free.take(needs);
            jobs += 1;
        }
        jobs
    }

    fn resources_for(&self, needs: &Needs) -> WorkerResources {
        let shell = Some(ShellFeatures { conda: true, own_path: !self.lacks_own_path, ..ShellFeatures::default() });
        let mut resources =
            WorkerResources { memory: self.memory, shell, checkpoints: true, ..WorkerResources::default() };
        let is_software = |name: &str| Needs::default().with_name(name).is_some_and(|one| software::is_needed(&one));
        let assumed =
            needs.named().iter().map(|(name, _)| name.as_str()).filter(|name| !self.is_known && is_software(name));
        for text in self.named.iter().take(MAX_WORKER_RESOURCES).map(String::as_str).chain(assumed) {
            // Ignore the error for a duplicate name, so that the first amount is kept.
            let _: Result<(), _> = resources.named.add(text);
        }
        resources
    }
}

impl OwnState {
    pub(super) fn record_announcement(&mut self, announcement: LoginAnnouncement, now: Time) {
        self.announcements
            .retain(|(other, at)| other.member != announcement.member && now.since(*at) < ANNOUNCEMENT_TTL);
        if announcement.pending_workers.iter().any(|pending| pending.slots > 0) {
            self.announcements.push((announcement, now));
        }
    }
}

impl CoreView<'_> {
    /// Counts the jobs waiting for these pending workers, and reports which of the workers in `names` are connected.
    pub fn backlog(self, pending_workers: &[PendingWorker], names: &[String], now: Time) -> AllocationBacklog {
        let queue = &self.node().queue;
        let matcher = self.node().waits().matcher();
        let mut queue_capacities = BTreeMap::new();
        let mut batch_capacities = BTreeMap::new();
        // Workers are counted in millionths, because jobs of several classes can share one.
        let mut shares = vec![(BacklogShare::default(), 0u64); pending_workers.len()];
        for (class, count, _) in queue.shares().startable() {
            let required = &matcher.requirements(class);
            let Some(kind) = pending_workers.iter().position(|it| it.capacity(required, 1) > 0) else { continue };
            let (share, workers) = &mut shares[kind];
            let recent_workers =
                pending_workers[kind].recent_workers.iter().take(MAX_RECENT_WORKERS).cloned().filter_map(ServerId::new);
            if let Some(why) = matcher.why_more_workers_would_fail(class, &Vec::from_iter(recent_workers)) {
                share.failing = Some(why);
                continue;
            }
            let name = queue.classes().queue(class);
            let free = queue_capacities.entry(name).or_insert(queue.shares().capacity_in(name));
            let batch = queue.classes().batch(class);
            let free_in_batch = batch_capacities.entry(batch).or_insert(queue.shares().capacity_of_batch(batch));
            let jobs = count.min(*free).min(*free_in_batch);
            *free -= jobs;
            *free_in_batch -= jobs;
            share.jobs += jobs;
            *workers += jobs * 1_000_000 / pending_workers[kind].capacity(required, u64::MAX);
            share.wanted = workers.div_ceil(1_000_000) as usize;
        }
        let mut shares = shares.into_iter().map(|(share, _)| share);
        let first = shares.next().unwrap_or_default();
        AllocationBacklog { first, further: shares.collect(), workers: self.connected_workers(names, now) }
    }

    fn connected_workers(self, names: &[String], now: Time) -> BTreeMap<String, ConnectedWorker> {
        let mut connected = BTreeMap::new();
        let mut after = None;
        let mut has_more = !names.is_empty();
        while has_more {
            let (page, more) = self.workers_after(after.as_ref(), now);
            after = page.last().map(|view| view.worker.clone());
            has_more = more;
            for view in page.into_iter().filter(|view| view.status != WorkerState::Away && names.contains(&view.name)) {
                let resources = self.node().farm.resources_of(&view.worker).cloned().unwrap_or_default();
                let offers = PendingWorker {
                    slots: view.slots,
                    memory: resources.memory,
                    named: PendingWorker::names_in(&resources),
                    lacks_own_path: !resources.shell.as_ref().is_some_and(|shell| shell.own_path),
                    services: Some(view.services.iter().map(ToString::to_string).collect()),
                    seconds: resources.time.map(|time| time.whole.as_secs()),
                    // Trust the values only if they are complete. A worker that is shutting down reports no slots, and
                    // one that has just connected has not reported its named resources yet.
                    is_known: view.slots > 0 && !resources.named.all().is_empty(),
                    recent_workers: Vec::new(),
                };
                let has_worked = view.running > 0 || view.done > 0;
                let is_idle = view.running == 0 && offers.is_known;
                connected.insert(
                    view.name,
                    ConnectedWorker { id: view.worker.as_str().to_owned(), is_idle, has_worked, offers },
                );
            }
        }
        connected
    }
}

impl WaitExplainer<'_> {
    pub(super) fn announcements(&self) -> impl Iterator<Item = &LoginAnnouncement> {
        let valid = self.own.announcements.iter().filter(|(_, at)| self.own.now.since(*at) < ANNOUNCEMENT_TTL);
        valid.map(|(announcement, _)| announcement)
    }

    /// Adds the Slurm login node's status to a job's wait reason, if no connected worker can run the job.
    pub(super) fn with_pending_workers(&self, class: JobClassId, (cause, reason): (Cause, String)) -> (Cause, String) {
        if self.announcements().next().is_none() || self.matcher().has_worker_for(class) {
            return (cause, reason);
        }
        let fits = |pending: &PendingWorker| pending.capacity(&self.matcher().requirements(class), 1) > 0;
        let fitting = self.announcements().filter(|login| login.pending_workers.iter().any(fits));
        match fitting.min_by_key(|login| &login.member) {
            Some(LoginAnnouncement { member, status_text, .. }) => {
                (Cause::AwaitsAllocation, format!("waits: the login node {member} {}", quote(status_text, 600)))
            }
            None => (
                cause,
                format!(
                    "{reason}; no Slurm allocation is requested, because it would be too short or not have what the \
                     job needs"
                ),
            ),
        }
    }
}
