//! Checks that the scheduler's reasons for waiting jobs are true, by comparing them with each master's answer to
//! `WORKERS` and with the resources that the plan gives to its workers. No job may be waiting without a reason.

use mutirao_scheduler::{JobRequirements, WaitReason};
use mutirao_state_machine::free_resources::FreeResources;
use mutirao_wire::{WorkerState, WorkerView};

use crate::machine::worker_of;
use crate::oracle::{Oracle, WorldView};

pub(super) struct WaitReasonOracle;

impl Oracle for WaitReasonOracle {
    fn check_periodically(&mut self, world: &WorldView<'_>) -> Result<Vec<String>, String> {
        for (host, machine) in world.machines.iter().enumerate() {
            let Some(node) = machine.node() else { continue };
            let waiting = Vec::from_iter(node.wait_reasons());
            let may_reserve = waiting.iter().any(|(job, _)| job.needs.is_large());
            let now = machine.clock.at(world.now);
            for (job, reason) in waiting {
                let (mut workers, _) = node.workers_after(None, now);
                workers.retain(|worker| worker.services.contains(job.service));
                // A worker lists its GPUs only after the master's welcome.
                let has_listed =
                    |worker: &WorkerView| node.gpus().any(|(id, _, gpus)| *id == worker.worker && !gpus.is_empty());
                if world.plan.gpus.is_some() && !workers.iter().all(has_listed) {
                    continue;
                }
                // An idle worker is not available if its slots have been offered to a borrower.
                let is_idle =
                    |worker: &WorkerView| worker.status == WorkerState::Idle && node.has_free_slot(&worker.worker);
                if !is_true(reason, &job, &workers, &is_idle, may_reserve, world) {
                    return Err(format!(
                        "at master {host}, a job that needs `{}` wrongly waits for {reason:?}: {workers:?}",
                        job.needs
                    ));
                }
            }
        }
        Ok(Vec::new())
    }
}

/// Whether a reason agrees with the state of the `workers` that offer the job's service.
fn is_true(
    reason: WaitReason<'_>,
    job: &JobRequirements<'_>,
    workers: &[WorkerView],
    is_idle: &dyn Fn(&WorkerView) -> bool,
    may_reserve: bool,
    world: &WorldView<'_>,
) -> bool {
    let resources = |worker: &WorkerView| {
        let host = worker_of(worker.worker.as_str())?;
        let mut resources = world.plan.resources.get(&host)?.to_worker_resources();
        resources.gpus = world.plan.gpus.iter().flat_map(|plan| plan.idle_cards(host)).collect();
        Some(resources)
    };
    let serving = workers.iter().filter(|worker| matches!(worker.status, WorkerState::Idle | WorkerState::Busy));
    let allowed = serving.clone().filter(|worker| !(job.is_local && worker.owner.is_some()));
    let fitting = allowed.clone().filter(|it| FreeResources::new(it.slots, resources(it).as_ref()).fits(job.needs));
    let has_fitting = fitting.clone().next().is_some();
    let has_idle = fitting.clone().any(|worker| is_idle(worker) && job.admits(&worker.worker, worker.owner.is_some()));
    match reason {
        WaitReason::NotOffered => workers.is_empty(),
        WaitReason::Unavailable(_) => !workers.is_empty() && serving.count() == 0,
        WaitReason::Busy(counts) => counts.offering == workers.len() as u64 && !workers.iter().any(is_idle),
        WaitReason::Unsupported { is_busy: false } => allowed.filter_map(resources).count() == 0,
        WaitReason::NeedsUnmet | WaitReason::NeedsUnavailable => !has_fitting,
        WaitReason::NeedsInUse { .. } => has_fitting && job.needs.is_large(),
        WaitReason::ReservedForOthers => has_fitting && may_reserve,
        WaitReason::OnlyBorrowedFree { .. } => job.is_local && !has_idle,
        WaitReason::FailingWorkers { .. }
        | WaitReason::AwaitsComparison(_)
        | WaitReason::Unsupported { is_busy: true } => !has_idle || may_reserve,
        // `Starting` is never a valid reason here: the master has finished dispatching, so a job that could start would
        // have started.
        WaitReason::Starting => false,
        WaitReason::GpusInUseByOthers { .. } => job.needs.gpu_count() > 0 && world.plan.gpus.is_some(),
        // Simulated worlds have no tokens, queue limits, time-limited workers, desktops, uploads or memory measurements.
        WaitReason::NoSandbox { .. } => false,
        WaitReason::QueueLimit(_)
        | WaitReason::BatchLimit(_)
        | WaitReason::Outlasted
        | WaitReason::TooLittleTime { .. } => false,
        WaitReason::DesktopInUse { .. } | WaitReason::SlowLinks | WaitReason::TooLittleMemory { .. } => false,
    }
}
