// The consensus part of the fuzz target `core`: stored group states, messages from members and outsiders, and proofs of
// the group key.
//
// The harness computes valid proofs, since no fuzzer can guess an HMAC. Messages on proven links are as hostile as on
// the others: whatever faulty members send, the node must not panic.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_core::Startup;
use mutirao_group::AgreementConfig;
use mutirao_state_machine::{LinkId, Membership, StoredGroup};
use mutirao_wire::{
    Admission, Admit, Agree, AgreeAnswer, AgreeAnswerKind, AgreeKind, Body, Command, Elect, ElectKind, ElectVote,
    Envelope, GroupId, Json, LeaseAction, LeaseRequest, LedgerEntry, LedgerItem, MembersAction, NewMember, Proof,
    RaftId, SettingsQuery, SnapshotHead, VoterChange, VoterSets,
};
use ring::hmac;

use super::{FuzzProgram, server_id, socket};

/// The group of the node, if it has one.
const GROUP: &str = "aaaaaaaa-0000";
const OTHER: &str = "bbbbbbbb-0000";
const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";

/// The node's initial group state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InitialGroup {
    /// Consensus is disabled.
    Alone,
    /// The node has no group yet.
    Fresh,
    /// The node is one of three voters.
    OneOfThree,
    /// The node is the only member.
    Founder,
}

impl InitialGroup {
    pub(super) fn of(byte: u8) -> InitialGroup {
        [InitialGroup::Alone, InitialGroup::OneOfThree, InitialGroup::Founder, InitialGroup::Fresh]
            [usize::from(byte / 8 % 4)]
    }

    /// Enables consensus on the node with this initial state.
    pub(super) fn apply(self, startup: &mut Startup, seed: u64) {
        let stored = match self {
            InitialGroup::Alone => return,
            InitialGroup::Fresh => StoredGroup::fresh(id("0000000000")),
            InitialGroup::OneOfThree => stored(3),
            InitialGroup::Founder => stored(1),
        };
        startup.group(AgreementConfig::default(), stored, [7; 32], seed);
    }
}

fn id(text: &str) -> GroupId {
    GroupId::new(text).expect("eight or more of its digits")
}

/// The text of a ledger at `index` with this number of members.
fn ledger(index: u64, members: u64) -> String {
    let member = |n: u64| {
        let server = server_id(if n == 1 { 0 } else { n as u8 });
        let address = socket(n as u8);
        format!(
            r#"{{"RAFT_ID":{n},"SERVER_ID":"{}","STATE_ID":"000000000{n}","NAME":"m{n}","ADDRESS":"{address}"}}"#,
            server.as_str()
        )
    };
    let members_text: Vec<String> = (1..=members).map(member).collect();
    format!(
        r#"{{"FORMAT":1,"INDEX":{index},"GROUP_ID":"{GROUP}","GROUP":"default","NEXT_RAFT_ID":{},"MEMBERS":[{}],"LEAVING":[],"SETTINGS":[],"LEASES":[]}}"#,
        members + 1,
        members_text.join(",")
    )
}

fn stored(members: u64) -> StoredGroup {
    let voters = (1..=members).map(RaftId).collect();
    let head = SnapshotHead { index: 1, term: 1, members: VoterSets { voters, ..VoterSets::default() } };
    let membership = Membership { group_id: id(GROUP), raft_id: RaftId(1), key: KEY.to_owned() };
    StoredGroup {
        membership: Some(membership),
        term: 1,
        commit: 1,
        snapshot: Some((head, ledger(1, members))),
        ..StoredGroup::fresh(id("0000000001"))
    }
}

/// A challenge sent to the node, and the member that sent it.
pub(super) struct SentChallenge {
    raft_id: u64,
    challenge: String,
}

/// The state of the authentication handshakes on all links.
#[derive(Default)]
pub(super) struct FuzzProofs {
    /// The node's challenge on each outbound link.
    outbound: BTreeMap<LinkId, String>,
    /// For each accepted link, the challenge sent to the node and the node's counter-challenge.
    accepted: BTreeMap<LinkId, (SentChallenge, Option<String>)>,
    /// The member that each link has authenticated as.
    identities: BTreeMap<LinkId, u64>,
    /// The node's process id (`RUN`), once it has sent it.
    run: String,
}

/// The process id used on a link. Each member has two, so that some ids appear duplicated.
fn run(link: LinkId) -> String {
    format!("{:032x}", link.0 / 4 % 2)
}

impl FuzzProofs {
    /// Records the challenge in a message that the node has sent.
    pub(super) fn on_node_message(&mut self, link: LinkId, body: &Body) {
        let Body::Proof(proof) = body else { return };
        match &**proof {
            Proof::Challenge { challenge, run, .. } => {
                self.run.clone_from(run);
                self.outbound.insert(link, challenge.clone());
            }
            Proof::Counter { challenge, run, .. } => {
                self.run.clone_from(run);
                if let Some((_, countered)) = self.accepted.get_mut(&link) {
                    *countered = Some(challenge.clone());
                }
            }
            Proof::Response { .. } | Proof::Proved => {}
        }
    }

    pub(super) fn closed(&mut self, link: LinkId) {
        self.outbound.remove(&link);
        self.accepted.remove(&link);
        self.identities.remove(&link);
    }

    /// Produces the next handshake message on this link, acting as the member `raft_id`.
    pub(super) fn step(&mut self, link: LinkId, raft_id: u64) -> Proof {
        let party = |raft_id: u64| (server_id(raft_id as u8 % 8), raft_id);
        let text = |raft_id: u64| format!("{}/{raft_id}/{}", party(raft_id).0.as_str(), run(link));
        let node = format!("{}/1/{}", server_id(0).as_str(), self.run);
        let ours = "ffeeddccbbaa99887766554433221100";
        if let Some(challenge) = self.outbound.get(&link) {
            self.identities.insert(link, raft_id);
            let proof = prove("accepter", [&node, &text(raft_id), challenge, ours]);
            let server_id = party(raft_id).0;
            return Proof::Counter {
                group_id: id(GROUP),
                raft_id: RaftId(raft_id),
                server_id,
                run: run(link),
                challenge: ours.to_owned(),
                proof,
                refuses: None,
                ledger: 1 + raft_id % 2,
            };
        }
        if let Some((asked, Some(countered))) = self.accepted.get(&link) {
            self.identities.insert(link, asked.raft_id);
            return Proof::Response {
                proof: prove("dialler", [&text(asked.raft_id), &node, &asked.challenge, countered]),
            };
        }
        self.accepted.insert(link, (SentChallenge { raft_id, challenge: ours.to_owned() }, None));
        Proof::Challenge {
            group_id: id(GROUP),
            raft_id: RaftId(raft_id),
            server_id: party(raft_id).0,
            run: run(link),
            challenge: ours.to_owned(),
            ledger: 1 + raft_id % 2,
        }
    }

    /// The member that the link has authenticated as, or 2 if it has not.
    fn identity_on(&self, link: LinkId) -> u64 {
        self.identities.get(&link).copied().unwrap_or(2)
    }
}

/// Signs both ends' identities and challenges on behalf of `end`.
fn prove(end: &str, [initiator, accepter, asked, countered]: [&str; 4]) -> String {
    let text = ["mutirao group", end, GROUP, initiator, accepter, asked, countered].join("\0");
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, KEY.as_bytes()), text.as_bytes());
    data_encoding::HEXLOWER.encode(tag.as_ref())
}

/// A number that is usually small, and sometimes large enough to cause overflows.
fn number(program: &mut FuzzProgram<'_>) -> u64 {
    match program.byte() {
        byte @ 0..=199 => u64::from(byte % 20),
        byte @ 200..=239 => u64::from(byte) * 1000,
        240..=244 => (1 << 53) - 1,
        245..=247 => 1 << 53,
        248..=249 => 1 << 60,
        250..=252 => u64::MAX - 1,
        _ => u64::MAX,
    }
}

fn raft_id(program: &mut FuzzProgram<'_>) -> RaftId {
    RaftId(match program.byte() {
        byte @ 0..=239 => u64::from(byte % 6),
        240..=247 => 100,
        _ => u64::MAX,
    })
}

fn raft_ids(program: &mut FuzzProgram<'_>) -> Vec<RaftId> {
    match program.byte() % 8 {
        0..=1 => (1..=3).map(RaftId).collect(),
        2 => vec![RaftId(1)],
        count => (3..count).map(|_| raft_id(program)).collect(),
    }
}

fn name(program: &mut FuzzProgram<'_>) -> String {
    ["x", "y", "capacity", "forget", "release", "", "\u{7}"][usize::from(program.byte() % 7)].to_owned()
}

fn duration(program: &mut FuzzProgram<'_>) -> Duration {
    Duration::from_millis([1000, 0, 10_000, 3_600_000, 3_600_001, u64::MAX][usize::from(program.byte() % 6)])
}

fn value(program: &mut FuzzProgram<'_>) -> Json {
    let texts = ["null", "1", "200", "-1", "1e99", "\"x\"", "{}", "18446744073709551615", "5000"];
    Json::new(texts[usize::from(program.byte()) % texts.len()]).expect("it is JSON")
}

fn new_member(program: &mut FuzzProgram<'_>) -> NewMember {
    let n = program.byte() % 8;
    NewMember {
        server_id: server_id(n),
        state_id: id(&format!("000000000{}", program.byte() % 8)),
        name: name(program),
        address: mutirao_wire::Address::of(socket(n)),
    }
}

fn command(program: &mut FuzzProgram<'_>) -> Command {
    match program.byte() % 12 {
        0..=1 => Command::Set { name: name(program), value: value(program) },
        2..=3 => Command::Acquire {
            name: name(program),
            holder: name(program),
            ttl: duration(program),
            ahead: number(program),
        },
        4 => Command::Release { name: name(program), fence: number(program) },
        5 => Command::Expire { name: name(program), fence: number(program) },
        6 => {
            let name = name(program);
            let fence = number(program);
            let tick = number(program);
            Command::Tick { name, fence, tick, back: fence % 2 == 1 }
        }
        7 => Command::Admit(new_member(program)),
        8 => Command::Remove { raft_id: raft_id(program), reason: name(program) },
        9 => {
            let address = mutirao_wire::Address::of(socket(program.byte()));
            Command::Move { raft_id: raft_id(program), name: name(program), address }
        }
        10 => Command::Recover { group_id: group_id(program), raft_id: raft_id(program) },
        _ => Command::Found { group_id: group_id(program), group: name(program), member: new_member(program) },
    }
}

fn group_id(program: &mut FuzzProgram<'_>) -> GroupId {
    id(if program.byte() % 16 == 15 { OTHER } else { GROUP })
}

fn entries(program: &mut FuzzProgram<'_>, after: u64) -> Vec<LedgerEntry> {
    let count = program.byte() % 5;
    let mut entries = Vec::new();
    for nth in 0..u64::from(count) {
        let gap = u64::from(program.byte() % 16 == 15);
        let term = number(program);
        let what = match program.byte() % 6 {
            0 => LedgerItem::Empty,
            1 => LedgerItem::Change(VoterChange {
                add_voters: raft_ids(program),
                add_learners: raft_ids(program),
                remove: raft_ids(program),
            }),
            _ => LedgerItem::Command(Box::new(command(program))),
        };
        entries.push(LedgerEntry { index: after.saturating_add(nth + 1 + gap), term, what });
    }
    entries
}

fn sets(program: &mut FuzzProgram<'_>) -> VoterSets {
    match program.byte() % 4 {
        0..=1 => VoterSets { voters: (1..=3).map(RaftId).collect(), ..VoterSets::default() },
        2 => VoterSets { voters: raft_ids(program), learners: raft_ids(program), ..VoterSets::default() },
        _ => VoterSets {
            voters: raft_ids(program),
            learners: raft_ids(program),
            voters_outgoing: raft_ids(program),
            learners_next: raft_ids(program),
            auto_leave: program.byte().is_multiple_of(2),
        },
    }
}

/// A snapshot chunk, usually all or half of a valid ledger.
fn snapshot_chunk(program: &mut FuzzProgram<'_>) -> AgreeKind {
    let last_index = number(program);
    let last_term = number(program);
    let text = match program.byte() % 8 {
        0 => "not a ledger".to_owned(),
        1 => ledger(number(program), 3),
        2 => ledger(last_index, u64::from(program.byte() % 8)),
        _ => ledger(last_index, 3),
    };
    let (offset, data, done) = match program.byte() % 8 {
        0..=2 => (0, text.as_str(), true),
        3..=4 => (0, &text[..text.len() / 2], false),
        5..=6 => ((text.len() / 2) as u64, &text[text.len() / 2..], true),
        _ => (number(program), "", program.byte().is_multiple_of(2)),
    };
    AgreeKind::Snapshot { last_index, last_term, members: sets(program), offset, data: data.to_owned(), done }
}

fn context(program: &mut FuzzProgram<'_>) -> Option<String> {
    match program.byte() % 4 {
        0 => None,
        1 => Some("x".repeat(65)),
        _ => Some((program.byte() % 4).to_string()),
    }
}

/// A Raft message from a real or pretended member.
fn raft_message(program: &mut FuzzProgram<'_>, envelope: Envelope) -> Body {
    match program.byte() % 12 {
        0..=1 => Body::Elect(Box::new(Elect {
            envelope,
            kind: match program.byte() % 8 {
                0 => ElectKind::Now,
                kind => ElectKind::Vote {
                    pre: kind % 2 == 0,
                    last_log_index: number(program),
                    last_log_term: number(program),
                    commit_index: number(program),
                    commit_term: number(program),
                    transfer: program.byte().is_multiple_of(4),
                },
            },
        })),
        2..=3 => Body::ElectVote(Box::new(ElectVote {
            envelope,
            pre: program.byte().is_multiple_of(2),
            granted: !program.byte().is_multiple_of(4),
            commit_index: number(program),
            commit_term: number(program),
        })),
        4..=6 => {
            let prev_log_index = number(program);
            let kind = AgreeKind::Append {
                prev_log_index,
                prev_log_term: number(program),
                entries: entries(program, prev_log_index),
                leader_commit: number(program),
            };
            Body::Agree(Box::new(Agree { envelope, kind }))
        }
        7 => {
            let kind = AgreeKind::Heartbeat { leader_commit: number(program), context: context(program) };
            Body::Agree(Box::new(Agree { envelope, kind }))
        }
        8 => Body::Agree(Box::new(Agree { envelope, kind: snapshot_chunk(program) })),
        _ => {
            let kind = match program.byte() % 6 {
                0..=2 => AgreeAnswerKind::Append {
                    success: !program.byte().is_multiple_of(4),
                    match_index: number(program),
                    hint: (program.byte().is_multiple_of(2)).then(|| (number(program), number(program))),
                    commit_index: number(program),
                },
                3..=4 => AgreeAnswerKind::Heartbeat { context: context(program), commit_index: number(program) },
                _ => AgreeAnswerKind::Piece { last_index: number(program), next: number(program) },
            };
            Body::AgreeAnswer(Box::new(AgreeAnswer { envelope, kind }))
        }
    }
}

/// A request from a client or a joining master, or an admission.
fn request(program: &mut FuzzProgram<'_>) -> Body {
    match program.byte() % 12 {
        0 => Body::ElectQuestion,
        1 => Body::LedgerQuestion,
        2 => Body::MembersQuestion,
        3..=5 => Body::Settings(Box::new(SettingsQuery {
            name: (!program.byte().is_multiple_of(4)).then(|| name(program)),
            value: (program.byte().is_multiple_of(2)).then(|| value(program)),
            local: program.byte().is_multiple_of(8),
        })),
        6 => Body::LeaseQuestion {
            local: program.byte().is_multiple_of(2),
            after: (program.byte().is_multiple_of(4)).then(|| name(program)),
        },
        7..=9 => {
            let lease = name(program);
            let holder = name(program);
            let fence = number(program);
            let action = match program.byte() % 4 {
                0 => LeaseAction::Acquire { holder, ttl: duration(program), wait: duration(program) },
                1 => LeaseAction::Renew { holder, fence },
                2 => LeaseAction::Release { holder, fence },
                _ => LeaseAction::Tick { holder, fence, tick: number(program), back: program.byte() & 1 == 1 },
            };
            Body::Lease(Box::new(LeaseRequest { name: lease, action }))
        }
        10 => Body::Members(Box::new(match program.byte() % 8 {
            0..=2 => {
                let member = new_member(program);
                MembersAction::Admit(Box::new(Admit {
                    server_id: member.server_id,
                    name: member.name,
                    address: member.address,
                    group: if program.byte().is_multiple_of(4) { "other".to_owned() } else { "default".to_owned() },
                    state_id: member.state_id,
                    ledger: 2,
                }))
            }
            3 => {
                MembersAction::Remove { server_id: server_id(program.byte()), force: program.byte().is_multiple_of(2) }
            }
            4 => MembersAction::Lead { server_id: server_id(program.byte()) },
            5 => MembersAction::Leave,
            6 => MembersAction::Join { target: mutirao_wire::Address::of(socket(program.byte())) },
            _ => MembersAction::Recover { confirm: group_id(program) },
        })),
        _ => {
            let group_id = group_id(program);
            let raft_id = raft_id(program);
            let key = if program.byte().is_multiple_of(4) { "k".to_owned() } else { KEY.to_owned() };
            Body::Admission(Box::new(Admission { group_id, raft_id, key, members: Vec::new() }))
        }
    }
}

/// Generates a consensus message for this link.
pub(super) fn body(program: &mut FuzzProgram<'_>, link: LinkId, proofs: &mut FuzzProofs) -> Body {
    match program.byte() % 8 {
        0..=1 => {
            let raft_id = u64::from(program.byte() % 4) + u64::from(program.byte() < 250);
            Body::Proof(Box::new(match program.byte() {
                0..=250 => proofs.step(link, raft_id),
                251..=252 => Proof::Response { proof: "0".repeat(64) },
                253..=254 => Proof::Proved,
                _ => Proof::Challenge {
                    group_id: id(OTHER),
                    raft_id: RaftId(raft_id),
                    server_id: server_id(3),
                    run: String::new(),
                    challenge: String::new(),
                    ledger: 1,
                },
            }))
        }
        2..=3 => request(program),
        _ => {
            let from = if program.byte() < 230 { RaftId(proofs.identity_on(link)) } else { raft_id(program) };
            let to = if program.byte() < 230 { RaftId(1) } else { raft_id(program) };
            let envelope = Envelope { group_id: group_id(program), from, to, term: number(program) };
            raft_message(program, envelope)
        }
    }
}
