//! A master's consensus group: founding and joining it, its membership, and the requests that its members must agree
//! on.
//!
//! A *voter* is a member that takes part in elections and commits. A *learner* only receives the log.
//!
//! ```text
//!   no group ── search ──> found one, or ask to join ──> ActiveMember: Raft engine, ledger, leases, proofs
//!      ^                                                   │
//!      └──────── removed, left, told to join another ──────┘
//!
//!   client ── request ──> any member ── forwarded ──> leader ── engine ──> ledger ──> answer
//! ```
//!
//! An [`active_member::ActiveMember`] holds this node's state while it belongs to a group. The node passes in the state
//! of its peers ([`ConsensusGroup::poll_peers`]), messages from members ([`ConsensusGroup::on_raft_message`],
//! [`ConsensusGroup::on_proof`]) and client requests ([`ConsensusGroup::on_request`]), and executes the
//! [`GroupEffect`]s.

mod active_member;
mod answers;
mod apps;
mod duplicate_ids;
mod exercise;
mod fences;
mod founding;
mod loans;
mod membership;
mod other_groups;
mod pending;
mod policy;
mod proof;
mod quotas;
mod requests;
mod restored;
mod retire;
mod secret;
mod state_machine;
#[cfg(test)]
mod tests;
mod unused_pair;
mod views;
mod voters;

use std::time::Duration;

use mutirao_state_machine::config::check_range;
use mutirao_state_machine::{ConfigError, LinkId};
use mutirao_wire::{Address, Adoption, Body, GroupId, GroupRole, RaftId, SettingName, VoterSets};
pub use pending::is_forwarded;
pub use secret::Entropy;
pub use state_machine::{ConsensusGroup, LocalNode};

/// The consensus (Raft) settings for the masters of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AgreementConfig {
    /// How many masters must see each other before one of them founds a group. Range 1 to 5. By default it is unset: a
    /// master without peers then founds a group immediately, and one with peers waits for silent ones only until the
    /// timeout. If unsure, leave it unset on a single machine, and set it to the number of masters in production.
    pub expect: Option<u32>,
    /// The leader's heartbeat interval. Default 50 ms, range 5 ms to 10 s, and at most a third of `election`. If
    /// unsure, use the default on a LAN, and more than the worst round-trip time elsewhere.
    pub heartbeat: Duration,
    /// The election timeout: how long the leader may be silent before other members stand for election. Each member
    /// picks a random value between this and twice this. Default 250 ms, range 20 ms to 60 s. If unsure, use five
    /// heartbeat intervals.
    pub election: Duration,
}

impl Default for AgreementConfig {
    fn default() -> AgreementConfig {
        AgreementConfig { expect: None, heartbeat: Duration::from_millis(50), election: Duration::from_millis(250) }
    }
}

impl AgreementConfig {
    /// Checks that the settings are within their ranges. The error names the first one that is not.
    pub fn check(&self) -> Result<(), ConfigError> {
        check_range("expect", self.expect.unwrap_or(1) as usize, 1..=mutirao_wire::MAX_VOTERS, "1 to 5 masters")?;
        check_range("election", self.election, Duration::from_millis(20)..=Duration::from_secs(60), "20 ms to 60 s")?;
        let expected = format!("5 ms to a third of the election timeout of {:?}", self.election);
        check_range("group-heartbeat", self.heartbeat, Duration::from_millis(5)..=self.election / 3, &expected)
    }
}

/// A master's Raft role and term in its consensus group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct GroupStanding {
    /// The master's Raft role.
    pub role: GroupRole,
    /// The latest known term; 0 without a group.
    pub term: u64,
}

/// The state of a member, for invariant checks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GroupView {
    pub group_id: GroupId,
    /// This member's Raft id.
    pub raft_id: RaftId,
    pub term: u64,
    pub role: GroupRole,
    /// The current leader, if known.
    pub leader: Option<RaftId>,
    /// Index of the last entry in the ledger.
    pub applied: u64,
    /// The voter sets as this member knows them.
    pub voters: VoterSets,
}

type GroupEffect = mutirao_state_machine::Effect<GroupNotice>;

/// Notices from [`ConsensusGroup`] to the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum GroupNotice {
    /// The answer to [`ConsensusGroup::ask`].
    Answered { tag: u64, body: Body },
    /// A member listens at this address: keep a connection to it.
    Watch(Address),
    /// The operator has told this node to join the master at this address: connect to it, whatever its cluster.
    Invite(Address),
    /// No member listens at this address any more. Connections to configured peers are kept.
    Unwatch(Address),
    /// Ask the master at this address whether its group is only a classroom exercise, then call
    /// [`ConsensusGroup::on_exercise_answer`].
    AskExercise(Address),
    /// Archive a copy of the stored group state, then call [`ConsensusGroup::on_archived`].
    Archive,
    /// This link leads back to this node.
    SelfLink(LinkId),
    /// The group information in heartbeats has changed: send one now.
    SendHeartbeat,
    /// This member has caught up after being restored from a backup.
    CaughtUp,
    /// The open loans in the ledger may have changed.
    LoansChanged,
    /// The group has apps, and their records may have changed.
    Apps,
    /// An app incident to publish. The node assigns the event's sequence number.
    Incident(Box<mutirao_wire::Event>),
    /// These workers have new owners.
    Adopted(Vec<Adoption>),
    /// Apply a group-wide setting, or clear it if `value` is `None`. Depending on the setting, `value` is a number of
    /// jobs, milliseconds or thousandths of a CPU.
    Setting { name: SettingName, value: Option<u64> },
}
