//! Tracks the stages and deadlines of the event loop's shutdown.

use std::time::Duration;

use mutirao_core::CoreView;
use mutirao_wire::time::Time;

use super::scheduler::LoopScheduler;
use super::timers::TimerOwner;
use crate::limits::{STOP_AFTER_GRACE, STOP_DEADLINE};
use crate::sockets::Sockets;
use crate::{Settings, Stop};

pub(crate) struct Shutdown {
    stage: ShutdownStage,
    /// When a stop signal arrived. A master may wait for checkpoints before it starts shutting down.
    pub(super) signalled_at: Option<Time>,
    /// Whether this is a worker in a Slurm allocation, which skips its grace period after a signal.
    pub(super) is_in_allocation: bool,
    /// Receives the reason if a worker exits by itself.
    pub(super) on_exit: Option<crossbeam_channel::Sender<mutirao_core::WorkerExitReason>>,
    /// The maximum time from the first stop request until the loop exits.
    timeout: Duration,
    /// Whether to serve peers and clients after the first request to stop, until the node has stopped. A worker does,
    /// because its state is queried while it finishes its jobs.
    serves_while_draining: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShutdownStage {
    /// No stop has been requested.
    Running,
    /// A stop was requested, and the node is notifying its peers. The loop ends at this time at the latest.
    Requested(Time),
    /// The node has stopped, and pending output is being written. The loop ends at this time at the latest.
    Flushing(Time),
    /// A second stop request forces the loop to exit immediately.
    Forced,
}

impl Shutdown {
    pub(super) fn new(settings: &Settings) -> Shutdown {
        let master_grace = Some(settings.stop_grace).filter(|grace| !grace.is_zero());
        let grace = settings.config.worker.as_ref().map(|worker| worker.grace).or(master_grace);
        Shutdown {
            stage: ShutdownStage::Running,
            signalled_at: None,
            is_in_allocation: false,
            on_exit: None,
            timeout: grace.map_or(STOP_DEADLINE, |grace| grace + STOP_AFTER_GRACE),
            serves_while_draining: grace.is_some(),
        }
    }

    /// Updates the shutdown timeout after a worker's grace period has changed.
    pub(super) fn set_grace(&mut self, grace: Duration) {
        self.timeout = grace + STOP_AFTER_GRACE;
    }

    /// Whether a stop has been requested.
    pub(crate) fn has_begun(&self) -> bool {
        self.stage != ShutdownStage::Running
    }

    /// Makes the loop exit after the current iteration.
    pub(super) fn force(&mut self) {
        self.stage = ShutdownStage::Forced;
    }

    /// Starts the shutdown, and sets a deadline at which the loop exits even if the core has not stopped.
    pub(crate) fn begin(&mut self, node: CoreView<'_>, sockets: &mut Sockets, scheduler: &mut LoopScheduler) {
        let overtime = node.instance_runner().and_then(|keeper| keeper.handover_time()).unwrap_or_default();
        let end = scheduler.now + self.timeout + overtime;
        self.stage = ShutdownStage::Requested(end);
        scheduler.timers.arm(end, TimerOwner::Stop);
        if !self.serves_while_draining {
            // The operating system now refuses connections, which tells peers that this node is gone.
            sockets.accept_gate.close();
        }
    }

    /// The deadline for the end of the loop, once a stop was requested.
    #[cfg(test)]
    pub(crate) fn deadline(&self) -> Option<Time> {
        match self.stage {
            ShutdownStage::Requested(end) | ShutdownStage::Flushing(end) => Some(end),
            ShutdownStage::Running | ShutdownStage::Forced => None,
        }
    }

    /// Called when the core has stopped. Each connection is closed once its output has been flushed.
    pub(crate) fn on_node_stopped(&mut self, sockets: &mut Sockets, scheduler: &mut LoopScheduler) {
        let end = match self.stage {
            // Shorten the deadline, which may still include most of a worker's grace period.
            ShutdownStage::Requested(end) => end.min(scheduler.now + STOP_DEADLINE),
            ShutdownStage::Flushing(_) | ShutdownStage::Forced => return,
            ShutdownStage::Running => scheduler.now + STOP_DEADLINE,
        };
        scheduler.timers.arm(end, TimerOwner::Stop);
        sockets.accept_gate.close();
        self.stage = ShutdownStage::Flushing(end);
        sockets.finish_all(scheduler.now);
    }

    /// Whether the node has stopped, so that no new connections may begin.
    pub(crate) fn is_flushing(&self) -> bool {
        matches!(self.stage, ShutdownStage::Flushing(_))
    }

    /// Returns `Some` if the loop should exit now, saying whether the stop was graceful or forced.
    pub(crate) fn poll_exit(&self, sockets: &mut Sockets, buffer: &mut [u8], now: Time) -> Option<Stop> {
        let stop = if self.stage == ShutdownStage::Forced { Stop::Forced } else { Stop::Graceful };
        match self.stage {
            ShutdownStage::Running => return None,
            ShutdownStage::Forced => {}
            ShutdownStage::Requested(end) if now < end => return None,
            ShutdownStage::Flushing(end) if now < end => {
                if !sockets.are_all_flushed() {
                    return None;
                }
            }
            // The deadline has passed, but all output was written, so do not warn. A worker may have missed the
            // deadline because it was saving checkpoints.
            ShutdownStage::Flushing(_) if sockets.are_all_flushed() => {}
            ShutdownStage::Requested(_) | ShutdownStage::Flushing(_) => {
                log::warn!(
                    target: crate::LOG,
                    "this node stopped before all its pending messages were sent, because some clients or peers did \
                     not read them in time"
                );
            }
        }
        sockets.discard_input(buffer);
        Some(stop)
    }
}
