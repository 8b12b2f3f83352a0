//! A master's scheduler. It decides which job starts next, on which worker, and why the others wait.
//!
//! It reads the queue and the farm through the views in their modules `scheduling`, and changes them only by calling
//! their transitions. Its own state is not persisted: after a restart it learns again. It uses no socket, clock, thread
//! or source of randomness.
//!
//! | question | module | policies |
//! |---|---|---|
//! | What happens next? | `decision`, carried out by `dispatch` and `borrowed_slots` | `starvation`, `fair_share`, `reservations`, `locality`, `prefetch`, `installations`, `successors`, `takeovers`, `speculation`, `preemption`, `gpus` |
//! | Where may a job run? | `matching` | `memory`, `time_left`, `worker_health`, `slow_links`, `software`, `gpus` |
//! | Why does a job wait? | `wait_reason`, worded by `wait_text` | those of `matching` |
//! | Is a failure the job's fault? | `attribution`, `lost_guests`, `reviews` | `worker_health`, `datasets`, `gpus` |
//!
//! # Adding a policy
//!
//! 1. Give it a module. Its state is a field of `WorkloadStats` if it is per workload, and otherwise of `Constraints`
//!    or `Scheduler`.
//! 2. If it rules workers out, add a `Constraint` in `matching`. The compiler then asks for its check and its
//!    `WaitReason`, and for that reason's cause code, sentence and test in the simulator. A new field of
//!    `JobRequirements` must also be handled in `is_plain`, and in `suits_offer` if it applies to borrowed slots.
//! 3. If it only prefers some job or worker, add a step to `Scheduler::decide`. A new kind of action is a
//!    `PlacementDecision`, which `dispatch` carries out.
//! 4. Test it in `tests`, which needs no node, and extend the model in `properties.rs`.

mod attribution;
mod borrowed_slots;
mod datasets;
mod decision;
mod dispatch;
mod fair_share;
mod gpus;
mod installations;
mod locality;
mod lost_guests;
mod matching;
mod memory;
mod preemption;
mod prefetch;
mod reservations;
mod reviews;
mod slow_links;
mod software;
mod speculation;
mod starvation;
mod successors;
mod takeovers;
#[cfg(test)]
mod tests;
mod time_left;
mod wait_reason;
mod wait_text;
mod worker_health;
mod workloads;

pub use attribution::AlternativeWorkers;
pub use borrowed_slots::queue_info_of;
pub use decision::OtherMasters;
pub use locality::{InputContent, Locality};
pub use matching::{JobRequirements, Matcher};
use mutirao_farm::farm::Farm;
use mutirao_queue::queue::{Queue, SchedulingEvent};
use mutirao_state_machine::ring_set::earlier;
use mutirao_state_machine::{Outbox, StateMachine};
use mutirao_wire::time::Time;
pub use prefetch::has_own_inputs;
pub use software::{software_mismatches, why_unmet};
pub use wait_reason::WaitReason;
pub use worker_health::{FailureSite, Site};

/// The state of all scheduling policies.
#[derive(Clone, Debug, Default)]
pub struct Scheduler {
    constraints: matching::Constraints,
    /// Which inputs each worker has cached. It is public so that the node can pass in transfer reports and the results
    /// of input lookups.
    pub locality: Locality,
    prefetches: prefetch::PrefetchPromises,
    installations: installations::Installations,
    series: successors::AllSeries,
    slow_links: slow_links::SlowLinks,
    reviews: reviews::ReviewSchedule,
    preemption: preemption::Preemption,
    /// When to next search for guests to duplicate. `None` means as soon as there is a guest.
    next_speculation: Option<Time>,
}

impl Scheduler {
    /// Catches up with the changes in the queue. Call it after the queue has changed, before asking any question.
    /// Methods that change the queue themselves catch up first.
    #[inline]
    pub fn sync(&mut self, queue: &mut Queue) {
        while let Some(event) = queue.poll_scheduling_event() {
            self.on_event(event);
        }
    }

    fn on_event(&mut self, event: SchedulingEvent) {
        let workloads = &mut self.constraints.workloads;
        match event {
            SchedulingEvent::Created { workload, has_batch, is_command } => {
                workloads.create(workload, has_batch, is_command)
            }
            SchedulingEvent::Removed { workload, is_last } => workloads.remove(workload, is_last),
            SchedulingEvent::JobAdded { workload, unfinished, at } => workloads.on_job_added(workload, unfinished, at),
            // A workload that had no jobs has some again. It was not reviewed in the meantime, and only a review ends
            // the backoffs of its failing workers. So request one, unless the workload has had no failures.
            SchedulingEvent::Reopened(workload) if !workloads.get(workload).health.has_failures => {}
            SchedulingEvent::Reopened(workload) | SchedulingEvent::Restricted(workload) => {
                self.reviews.request(workload)
            }
            SchedulingEvent::SpeculationEnded => self.next_speculation = None,
        }
    }

    /// The view that says where the jobs of `queue` may run in `farm`, and why they wait.
    #[inline]
    pub fn matcher<'a>(&'a self, queue: &'a Queue, farm: &'a Farm) -> Matcher<'a> {
        self.constraints.matcher(queue, farm)
    }
}

impl StateMachine for Scheduler {
    type Notice = ();

    fn deadline(&self) -> Option<Time> {
        earlier(earlier(self.reviews.due, self.next_speculation), earlier(self.preemption.next_search, self.series.due))
    }

    fn tick(&mut self, now: Time) {
        self.reviews.tick(now);
        self.series.due.take_if(|due| *due <= now);
        self.preemption.next_search.take_if(|due| *due <= now);
        self.next_speculation.take_if(|due| *due <= now);
    }

    #[inline]
    fn outbox(&mut self) -> Option<&mut Outbox<()>> {
        None
    }
}
