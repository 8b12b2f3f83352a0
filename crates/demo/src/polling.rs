//! Polls the state of a master on a separate thread.

use std::io;
use std::thread;
use std::thread::sleep;
use std::time::Duration;

use crossbeam_channel::Sender;
use mutirao_client::ask::{AskError, RequestChannel};
use mutirao_client::connection::Connection;
use mutirao_client::question::{WithLines, elect, list_workers, question};
use mutirao_wire::{
    Address, Body, JobsAnswer, LoansAnswer, NodeEntry, NodesAnswer, Role, ServerId, Status, WorkerView,
};

use crate::plan::NodeIndex;
use crate::runner::RunnerEvent;

/// The polling interval, which is short compared with the duration of a loan.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A master's worker and job counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MasterCounts {
    /// The master's own workers that are connected.
    pub(super) local: u64,
    /// The master's own workers that are lent out.
    pub(super) lent: u64,
    pub(super) borrowed: u64,
    /// Waiting jobs.
    pub(super) pending: u64,
    /// Running jobs.
    pub(super) running: u64,
    /// Jobs that succeeded.
    pub(super) done: u64,
    /// Jobs that failed, were cancelled or were buried.
    pub(super) failed: u64,
}

impl MasterCounts {
    /// The local, lent and borrowed worker counts. Any change in them is printed.
    pub(super) fn worker_counts(self) -> (u64, u64, u64) {
        (self.local, self.lent, self.borrowed)
    }
}

/// A snapshot of a master's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MasterState {
    pub(super) id: ServerId,
    pub(super) counts: MasterCounts,
    /// The master's raw answer to LOANS.
    pub(super) loans: String,
    /// Registered workers.
    pub(super) workers: Vec<WorkerView>,
    /// Number of group members including this master; 0 without a group or majority.
    pub(super) members: usize,
    /// The number of other masters that this master considers alive.
    pub(super) alive: usize,
}

/// Spawns a thread that polls a master and sends its state until the receiver is dropped.
pub(super) fn watch(index: NodeIndex, address: Address, sender: Sender<RunnerEvent>) -> io::Result<()> {
    let poll = move || {
        let mut node = Connection::new(address, REQUEST_TIMEOUT);
        while sender.send(RunnerEvent::MasterState { node: index, state: fetch_state(&mut node).ok() }).is_ok() {
            sleep(POLL_INTERVAL);
        }
    };
    thread::Builder::new().name("look".to_owned()).spawn(poll).map(drop)
}

fn fetch_state(channel: &mut dyn RequestChannel) -> Result<MasterState, AskError> {
    let (lines, loans): WithLines<LoansAnswer> = question(channel, Body::Loans { after: None }, Duration::ZERO)?;
    let (_, jobs): WithLines<JobsAnswer> = question(channel, Body::Jobs(Box::default()), Duration::ZERO)?;
    let (_, workers) = list_workers(channel)?;
    let (_, group) = elect(channel)?;
    let (_, nodes): WithLines<NodesAnswer> = question(channel, Body::Nodes(Box::default()), Duration::ZERO)?;
    let job_counts = jobs.counts;
    let counts = MasterCounts {
        local: loans.local,
        lent: loans.lent,
        borrowed: loans.borrowed,
        pending: job_counts.queued + job_counts.delayed,
        running: job_counts.running,
        done: job_counts.ok,
        failed: job_counts.nok + job_counts.cancelled + job_counts.buried,
    };
    let is_master = |node: &&NodeEntry| node.status == Status::Alive && node.role == Some(Role::Master);
    Ok(MasterState {
        id: loans.server_id,
        counts,
        loans: lines.concat(),
        workers,
        members: if group.quorum { group.voters.len() + group.learners.len() } else { 0 },
        alive: nodes.nodes.iter().filter(is_master).count(),
    })
}
