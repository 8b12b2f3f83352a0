//! The group of a master: founding and joining it, its members, and the requests that its members must agree on.
//!
//! ```text
//!   no group ── Search ──> found one, or ask to join ──> ActiveMember: Raft engine, ledger, leases, proofs
//!      ^                                                   │
//!      └──────── removed, left, told to join another ──────┘
//!
//!   client ── request ──> any member ── forwarded ──> leader ── engine ──> ledger ──> answer
//! ```
//!
//! A [`active_member::ActiveMember`] is the active membership of this node. The node passes in the state of its peers
//! ([`Group::look`]), messages of members ([`Group::peer_message`], [`Group::proof`]) and requests of clients
//! ([`Group::asked`]), and carries out the [`Effect`]s.

mod active_member;
mod answers;
mod apps;
mod exercise;
mod fences;
mod founding;
mod loans;
mod membership;
mod pair;
mod pending;
mod policy;
mod proof;
mod requests;
mod restored;
mod retire;
mod room;
mod secret;
mod separate;
mod show;
mod state_machine;
#[cfg(test)]
mod tests;
mod twins;
mod voters;

use std::time::Duration;

use mutirao_state_machine::config::within;
use mutirao_state_machine::{ConfigError, LinkId};
use mutirao_wire::{Address, Adoption, Body, GroupId, GroupRole, RaftId, SettingName, VoterSets};
pub use pending::is_forwarded;
pub use secret::Entropy;
pub use state_machine::{Group, LocalNode};

/// Settings for the agreement among the masters of a group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AgreementConfig {
    /// How many masters must see each other before one of them founds a group. Default none: a master without peers
    /// founds one at once, others after the timeout. Range 1 to 5. If unsure, none on one machine, and the number of
    /// masters in production.
    pub expect: Option<u32>,
    /// Time between two heartbeats of the leader to a member. Default 50 ms, range 5 ms to 10 s, at most a third of
    /// `election`. If unsure, the default on a LAN, and more than the worst round-trip time elsewhere.
    pub heartbeat: Duration,
    /// Election timeout: the silence of the leader after which other members stand for election. Each member draws a
    /// value between this and twice this. Default 250 ms, range 20 ms to 60 s. If unsure, five heartbeats.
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
        within("expect", self.expect.unwrap_or(1) as usize, 1..=mutirao_wire::MAX_VOTERS, "1 to 5 masters")?;
        within("election", self.election, Duration::from_millis(20)..=Duration::from_secs(60), "20 ms to 60 s")?;
        let expected = format!("5 ms to a third of the election time-out of {:?}", self.election);
        within("group-heartbeat", self.heartbeat, Duration::from_millis(5)..=self.election / 3, &expected)
    }
}

/// The role of a master in its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct GroupStanding {
    /// Its role.
    pub role: GroupRole,
    /// The latest known term; 0 without a group.
    pub term: u64,
}

/// The state of a member, for invariant checks.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct GroupView {
    pub group_id: GroupId,
    /// The number of this member in the group.
    pub raft_id: RaftId,
    pub term: u64,
    pub role: GroupRole,
    /// The leader, as far as known.
    pub leader: Option<RaftId>,
    /// Index of the last entry in the ledger.
    pub applied: u64,
    /// The voters, as far as known.
    pub voters: VoterSets,
}

type Effect = mutirao_state_machine::Effect<Notice>;

/// What [`Group`] tells the rest of the node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Notice {
    /// The answer to [`Group::ask`].
    Answered { mark: u64, body: Body },
    /// A member listens at this address: keep calling it.
    Watch(Address),
    /// The operator has told this node to join the master at this address: call it, whatever its cluster.
    Invite(Address),
    /// No member listens at this address any more. Configured peers are still called.
    Unwatch(Address),
    /// Ask the master at this address whether it is an exercise, then call [`Group::exercise_answered`].
    AskExercise(Address),
    /// Keep a copy of the stored group, then call [`Group::archived`].
    Archive,
    /// This link leads back to this node.
    Itself(LinkId),
    /// The part of the heartbeats about the group has changed: send one now.
    Hurry,
    /// The state of a restored member is no longer outdated.
    CaughtUp,
    /// The open loans in the ledger may have changed.
    LoansChanged,
    /// The group has apps, and their records may have changed.
    Apps,
    /// Something has happened to an app. The node gives the event its number.
    Incident(Box<mutirao_wire::incident::Incident>),
    /// These workers have new owners.
    Adopted(Vec<Adoption>),
    /// Apply a setting of the group. `None`: the group has none any more. The value is in jobs, milliseconds or
    /// thousandths of a CPU.
    Setting { name: SettingName, value: Option<u64> },
}
