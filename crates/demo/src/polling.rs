//! Polls the state of a master on a separate thread.

use std::io;
use std::thread;
use std::thread::sleep;
use std::time::Duration;

use crossbeam_channel::Sender;
use mutirao_client::ask::{AskError, Conversation};
use mutirao_client::connection::Connection;
use mutirao_client::question::{Told, elect, farm, question};
use mutirao_wire::{
    Address, Body, JobsAnswer, LoansAnswer, NodeEntry, NodesAnswer, Role, ServerId, Status, WorkerView,
};

use crate::plan::NodeIndex;
use crate::runner::Note;

/// Polling interval. It is short compared with the time for which a worker is lent.
const EVERY: Duration = Duration::from_millis(100);

/// Time limit for an answer of a master.
const PATIENCE: Duration = Duration::from_secs(5);

/// Number of workers and jobs of a master.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    /// Own workers that are connected.
    pub(super) local: u64,
    /// Own workers that are lent.
    pub(super) lent: u64,
    /// Borrowed workers.
    pub(super) borrowed: u64,
    /// Waiting jobs.
    pub(super) pending: u64,
    /// Running jobs.
    pub(super) running: u64,
    /// Jobs that ended OK.
    pub(super) done: u64,
    /// Jobs that ended otherwise.
    pub(super) failed: u64,
}

impl Counts {
    /// Counts of workers. Each change of these is printed.
    pub(super) fn places(self) -> (u64, u64, u64) {
        (self.local, self.lent, self.borrowed)
    }
}

/// State of a master.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct MasterState {
    /// Id of the master.
    pub(super) id: ServerId,
    /// Number of its workers and jobs.
    pub(super) counts: Counts,
    /// Its answer to LOANS, as it was sent.
    pub(super) loans: String,
    /// Registered workers.
    pub(super) workers: Vec<WorkerView>,
    /// Number of group members including this master; 0 without a group or majority.
    pub(super) members: usize,
    /// Number of other masters that it sees as ALIVE.
    pub(super) alive: usize,
}

/// Sends the state of a master until the receiver is gone.
pub(super) fn watch(who: NodeIndex, address: Address, tell: Sender<Note>) -> io::Result<()> {
    let poll = move || {
        let mut node = Connection::new(address, PATIENCE);
        while tell.send(Note::MasterState { who, look: look(&mut node).ok() }).is_ok() {
            sleep(EVERY);
        }
    };
    thread::Builder::new().name("look".to_owned()).spawn(poll).map(drop)
}

/// Requests all parts of the state.
fn look(talk: &mut dyn Conversation) -> Result<MasterState, AskError> {
    let (lines, loans): Told<LoansAnswer> = question(talk, Body::Loans { after: None }, Duration::ZERO)?;
    let (_, jobs): Told<JobsAnswer> = question(talk, Body::Jobs(Box::default()), Duration::ZERO)?;
    let (_, workers) = farm(talk)?;
    let (_, group) = elect(talk)?;
    let (_, nodes): Told<NodesAnswer> = question(talk, Body::Nodes(Box::default()), Duration::ZERO)?;
    let of = jobs.counts;
    let counts = Counts {
        local: loans.local,
        lent: loans.lent,
        borrowed: loans.borrowed,
        pending: of.queued + of.delayed,
        running: of.running,
        done: of.ok,
        failed: of.nok + of.cancelled + of.buried,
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
