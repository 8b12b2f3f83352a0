//! Turns each [`WaitReason`] into a sentence and a cause code, for `why`, the progress line and the dashboard.

use mutirao_conventions::own_workers::TRUST_HINT;
use mutirao_farm::farm::ServiceWorkerCounts;
use mutirao_queue::queue::{JobClassId, OUTLASTED_REASON};
use mutirao_state_machine::JobNumber;
use mutirao_state_machine::time_requirement::TimeRequirement;
use mutirao_wire::cause::Cause;
use mutirao_wire::text::bytes_text;
use mutirao_wire::time::{exact_duration_text, human_duration};
use mutirao_wire::{DEFAULT_QUEUE, JobStatus, QueueName, ServiceName};

use crate::matching::{JobRequirements, Matcher};
use crate::software::why_unmet;
use crate::wait_reason::WaitReason;

impl WaitReason<'_> {
    /// The protocol's code for this reason. [`Matcher::describe`] may find a more specific one.
    pub fn cause(&self) -> Cause {
        let busy_or = |is_busy, cause| if is_busy { Cause::Busy } else { cause };
        match *self {
            Self::QueueLimit(limit) | Self::BatchLimit(limit) => busy_or(limit > 0, Cause::Other),
            Self::Outlasted => Cause::Outlasted,
            Self::TooLittleTime { is_busy } => busy_or(is_busy, Cause::NoTime),
            Self::DesktopInUse { is_busy, .. } | Self::OnlyBorrowedFree { is_busy } => busy_or(is_busy, Cause::Other),
            Self::FailingWorkers { is_busy } => busy_or(is_busy, Cause::FailsHere),
            Self::Unsupported { is_busy } | Self::NoSandbox { is_busy, .. } => busy_or(is_busy, Cause::Unsupported),
            Self::NeedsUnmet => Cause::NeedsUnmet,
            Self::NotOffered => Cause::NotOffered,
            Self::NeedsUnavailable | Self::Unavailable(_) => Cause::Other,
            Self::AwaitsComparison(_) | Self::SlowLinks | Self::TooLittleMemory { .. } => Cause::Busy,
            Self::ReservedForOthers | Self::NeedsInUse { .. } | Self::Busy(_) => Cause::Busy,
            Self::GpusInUseByOthers { .. } => Cause::Busy,
            Self::Starting => Cause::Starting,
        }
    }
}

impl Matcher<'_> {
    /// The cause code and the sentence for a waiting job. `may_borrow`: another master might have a worker for it.
    pub fn describe(&self, job: JobNumber, reason: WaitReason<'_>, may_borrow: bool) -> Option<(Cause, String)> {
        use WaitReason::*;
        let JobRequirements { service, needs, time, .. } = self.requirements_of_job(job)?;
        let no_worker = if may_borrow { "no worker of this master" } else { "no worker" };
        let mut cause = reason.cause();
        let text: &str = match reason {
            QueueLimit(limit) => {
                let name = self.queue.classes().queue(self.queue.job(job)?.class());
                &format!("its queue `{}` is at its limit of {limit} running jobs", queue_name(name))
            }
            BatchLimit(_) => {
                let class = self.queue.job(job)?.class();
                let throttle = self.queue.shares().throttle(self.queue.classes().batch(class)?);
                &format!("its {}", throttle.describe(self.queue.classes().typed_batch(class)?.as_str())?)
            }
            Outlasted => return Some((cause, format!("waits for a worker without a time limit: {OUTLASTED_REASON}"))),
            TooLittleTime { is_busy: true } => "the workers on which it would have enough time are busy",
            TooLittleTime { is_busy: false } => &format!("no worker has enough time left for {}", time_text(time)),
            DesktopInUse { name, why, more, is_busy } => {
                let start = if is_busy { "the workers on which it may run are busy, and" } else { "the desktop" };
                let others = if more > 0 { format!(", and the same goes for {more} more") } else { String::new() };
                &format!("{start} {name} takes only its owner's jobs now ({why}){others}")
            }
            AwaitsComparison(failure) => {
                &format!("another worker is to try it if its own proves faulty; it has failed {failure}")
            }
            SlowLinks => "the workers on which it would finish soonest are busy, and the others have slow connections",
            GpusInUseByOthers { name, more, is_busy } => {
                let others = if more > 0 { format!(" and {more} more") } else { String::new() };
                let rest = if is_busy { ", and the other GPUs are busy" } else { "" };
                &format!("it needs {needs}, but other programs are using GPUs of worker {name}{others}{rest}")
            }
            FailingWorkers { is_busy: true } if needs.gpu_count() > 0 => {
                "it needs a GPU, and those on which such jobs do not fail are busy"
            }
            FailingWorkers { is_busy: true } => "the workers on which such jobs do not fail are busy",
            FailingWorkers { is_busy: false } => {
                "no worker of this master can run it for now, because such jobs keep failing on them"
            }
            TooLittleMemory { estimate: 0 } => {
                "the free slots have too little memory, because running jobs are expected to use the rest"
            }
            TooLittleMemory { estimate } => &format!(
                "the free slots have too little memory, because earlier runs suggest that it needs {} (--memory overrides that)",
                bytes_text(estimate)
            ),
            ReservedForOthers => "the free slots are kept for a larger job that is ahead in the queue",
            Unsupported { is_busy: true } => "the free workers do not support its options, and the others are busy",
            Unsupported { is_busy: false } => {
                &format!("{no_worker} can run it, because those that offer `{service}` do not support its options")
            }
            NoSandbox { name, more, is_busy } => {
                let start = if is_busy {
                    "the workers on which it may run are busy".to_owned()
                } else {
                    format!("{no_worker} can run it, because those that would suit it lack the sandbox")
                };
                let others = if more > 0 { format!(" and {more} more") } else { String::new() };
                &format!(
                    "{start}: its user's commands must be sandboxed, which worker {name}{others} cannot do (that \
                     needs Linux with Landlock); {TRUST_HINT}"
                )
            }
            NeedsUnmet => {
                let (exact, pythons) = why_unmet(self.farm, needs);
                cause = exact;
                let gpus = self.why_no_gpu(needs).map(|why| format!("; {why}")).unwrap_or_default();
                &format!("{no_worker} has the required resources: {needs}{pythons}{gpus}")
            }
            NeedsUnavailable => {
                "the workers that could run it are disconnected, draining, quarantined or promised to other masters"
            }
            NeedsInUse { reserved_on: Some(name) } => {
                &format!("it needs {needs}, and capacity is kept for it on worker {name}")
            }
            NeedsInUse { reserved_on: None } => &format!("it needs {needs}, and all matching workers are busy"),
            OnlyBorrowedFree { is_busy: true } => {
                "the free workers are borrowed, which the job may not use, and this master's own are busy"
            }
            OnlyBorrowedFree { is_busy: false } => "the job may not use borrowed workers, and no other is available",
            NotOffered => &format!("{no_worker} offers the service `{service}`"),
            Unavailable(counts) => &unavailable_text(service, counts),
            Busy(counts) => &busy_text(service, counts, self.queue.jobs_ahead_of(job)?),
            Starting => "a worker is about to get it",
        };
        Some((cause, format!("waits: {text}")))
    }

    /// A suffix for a wait message, which explains how fair share between users and queues affects this job class.
    /// Empty if it has no effect.
    pub fn describe_shares(&self, class: JobClassId, cause: Cause) -> String {
        let shares = self.queue.shares();
        let (user, queue) = shares.key(class);
        let mut text = String::new();
        let slots = shares.slots_of(user);
        if cause == Cause::Busy && !user.is_empty() && slots < shares.slots_in_use() {
            text = format!("; free slots go to the person who has the fewest, and {user} has {slots}");
        }
        if shares.uses_named_queues() && !cause.is_unplaceable() && cause != Cause::NotOffered {
            let weight = shares.share(queue).weight;
            let own = shares.count_in(queue, JobStatus::Running);
            let all = self.queue.running();
            let name = queue_name(queue);
            text +=
                &format!("; its queue `{name}` has weight {weight}, and accounts for {own} of the {all} running jobs");
        }
        text
    }

    /// A clause for a job whose batch runs nothing, because another batch of its user occupies workers that it could
    /// use. It names the batch with the most such jobs.
    pub fn describe_own_rival(&self, class: JobClassId) -> Option<String> {
        let classes = self.queue.classes();
        let shares = self.queue.shares();
        if shares.running_of_batch(classes.batch(class)?) > 0 {
            return None;
        }
        let required = self.requirements(class);
        let rivals = self.queue.running_jobs().filter_map(|(_, job)| {
            let other = job.class();
            let (_, worker) = job.running()?;
            let competes = classes.owner(other) == classes.owner(class) && self.could_take(Some(worker), &required);
            competes.then_some((shares.running_of_batch(classes.batch(other)?), other))
        });
        let (_, rival) = rivals.max()?;
        let name = classes.typed_batch(rival)?;
        let whose = if classes.owner(class).is_empty() { "batch" } else { "the same user's batch" };
        // Holding back a batch helps only if it has jobs that could start next.
        let advice = if self.queue.ready().backlog(rival).is_some() && shares.capacity_for(rival) > 0 {
            format!(", which `mutirao batch set {name} -j COUNT` throttles and `mutirao batch pause {name}` pauses")
        } else {
            ", whose running jobs must finish first".to_owned()
        };
        Some(format!("; it waits behind {whose} `{name}`{advice}"))
    }
}

fn queue_name(queue: Option<&QueueName>) -> &str {
    queue.map_or(DEFAULT_QUEUE, QueueName::as_str)
}

fn time_text(need: TimeRequirement) -> String {
    if need.usual > need.limit.max(need.lost) {
        format!("the {} that the jobs of its batch usually take (give it a --checkpoint)", human_duration(need.usual))
    } else if need.limit.is_zero() {
        format!("a job that was already interrupted by a worker's time limit after {}", human_duration(need.lost))
    } else {
        let limit = exact_duration_text(need.limit.as_secs() * 1000);
        format!("its time limit of {limit} (set a shorter one, or give it a --checkpoint)")
    }
}

fn unavailable_text(service: &ServiceName, counts: ServiceWorkerCounts) -> String {
    let ServiceWorkerCounts { offering, alive, quarantined, draining, reserved, .. } = counts;
    let only = |state| format!("the only worker that offers `{service}` is {state}");
    let all = |state| format!("all {alive} workers that offer `{service}` are {state}");
    match alive {
        0 if offering == 1 => only("not connected"),
        0 => format!("{offering} workers offer `{service}`, none of them is connected"),
        1 if draining == 1 => only("draining"),
        1 if reserved == 1 => only("promised to another master"),
        _ if draining == alive => all("draining"),
        _ if reserved == alive => all("promised to other masters"),
        _ if quarantined >= alive => all("quarantined"),
        _ if quarantined + draining >= alive => all("quarantined or draining"),
        _ => all("quarantined, draining or promised to other masters"),
    }
}

fn busy_text(service: &ServiceName, counts: ServiceWorkerCounts, ahead: usize) -> String {
    let ahead = match ahead {
        0 => "it is next".to_owned(),
        1 => "1 job ahead of it".to_owned(),
        more => format!("{more} jobs ahead of it"),
    };
    let which = match counts.alive {
        1 => return format!("the only worker that offers `{service}` is busy; {ahead}"),
        _ if counts.reserved > 0 => "; those that are not quarantined, draining or promised to other masters are",
        _ if counts.quarantined + counts.draining > 0 => "; those that are not quarantined or draining are",
        2 => ", both",
        _ => ", all",
    };
    format!("{} workers offer `{service}`{which} busy; {ahead}", counts.alive)
}
