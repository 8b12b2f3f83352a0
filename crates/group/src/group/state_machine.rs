//! The state machine of a master's group: combines the search for a group, the active membership and pending requests.

use std::collections::VecDeque;
use std::time::Duration;

use mutirao_sorted::SortedSet;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::masters::View;
use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{
    FEW_MASTERS, GroupWrite, LinkId, LogLevel, LogTicket, Outbox, Output, StateMachine, StoredGroup,
};
use mutirao_wire::time::{Seconds, Time};
use mutirao_wire::{
    Address, Body, Command, ErrorAnswer, ErrorCode, EventKind, GroupId, GroupPresence, GroupRole, LedgerEntry,
    LedgerItem, Message, Proof, RaftId, Refuses, RequestId, ServerId, SettingName, SnapshotHead, Status, Turn,
};

use super::active_member::{ActiveMember, SNAPSHOT_EVERY};
use super::exercise::Review;
use super::fences::WallClock;
use super::founding::Search;
use super::pending::{Closed, PendingRequests};
use super::proof::{Countered, Failed, Me};
use super::restored::CatchUp;
use super::secret::Entropy;
use super::{AgreementConfig, Notice};
use crate::election;
use crate::election::{Engine, Pace, PeerMessage};
use crate::ledger::{Applied, Ledger};

/// The longest time between two checks of the peers.
const LOOK: Duration = Duration::from_millis(250);

/// The same for a master that is alone or leads a large, settled group, and for the other members of such a group.
/// Changes still cause a check at once.
const LEADER_LOOK: Duration = Duration::from_secs(1);
const RARE_LOOK: Duration = Duration::from_secs(30);

/// A write that takes longer than this is reported as the reason for delays.
const SLOW: Duration = Duration::from_millis(500);

/// The group of this node. See the documentation of the parent module.
#[derive(Debug)]
pub struct Group {
    pub(super) settings: AgreementConfig,
    pub(super) timeout: Duration,
    pub(super) forget: Duration,
    pub(super) own: LocalNode,
    pub(super) state_id: GroupId,
    pub(super) entropy: Entropy,
    /// A random id of this process. It tells this process from others that use the same server id.
    pub(super) run: String,
    pub(super) rng: Rng,
    pub(super) view: View,
    pub(super) search: Search,
    /// The group that this node was told to leave. It does not rejoin it by itself.
    pub(super) given_up: Option<GroupId>,
    /// The operator has told this node to leave. After the removal it stays without a group.
    pub(super) leaving: bool,
    /// The node has left on request of the operator. It neither founds nor joins a group until it is told to join one
    /// or is restarted.
    pub(super) stays_out: bool,
    pub(super) active: Option<Box<ActiveMember>>,
    pub(super) requests: PendingRequests,
    pub(super) next_ticket: LogTicket,
    /// The link of the last request to join, and when to repeat it.
    pub(super) asked: Option<(LinkId, Time)>,
    /// Why there is no group yet.
    pub(super) waits_for: String,
    /// The last error of the disk, until it works again.
    pub(super) trouble: Option<String>,
    /// Writes of the engine that are not durable yet, with their start times.
    pub(super) writing: VecDeque<(LogTicket, Time)>,
    pub(super) said: GroupPresence,
    pub(super) look_at: Time,
    pub(super) watched: SortedSet<Address>,
    pub(super) wall: WallClock,
    /// Whether this process started from a restored copy of the state, and has been the only voter ever since.
    pub(super) is_restored_alone: bool,
    /// Set until a restored master has caught up with its group.
    pub(super) catch_up: Option<CatchUp>,
    /// Set while this master is an exercise that cannot elect a leader.
    pub(super) review: Option<Review>,
    /// How many peers the operator has configured, if that is known.
    pub(super) peers: Option<usize>,
    /// See [`Group::is_in_use`].
    pub(super) is_in_use: bool,
    /// Whether this master never had a secret, and its node carries out [`Notice::Archive`].
    pub may_be_exercise: bool,
    /// A snapshot is taken after this many entries.
    pub snapshot_every: u64,
    pub(super) out: Outbox<Notice>,
}

/// The identity of this node, as its group needs it.
#[derive(Clone, Debug)]
pub struct LocalNode {
    pub server_id: ServerId,
    pub name: String,
    /// The address at which it listens, as far as known.
    pub address: Address,
    /// The name of its group.
    pub group: String,
}

impl Group {
    /// Restores a group from its stored state. Fails if that contradicts itself.
    pub fn new(
        settings: AgreementConfig,
        own: LocalNode,
        (timeout, forget): (Duration, Duration),
        stored: StoredGroup,
        mut entropy: Entropy,
        seed: u64,
        now: Time,
    ) -> Result<Group, String> {
        let run = entropy.challenge();
        let search = Search::new(own.server_id.clone(), own.group.clone(), settings.expect, timeout, now);
        let mut new = Group {
            is_in_use: settings.expect.is_some(),
            peers: None,
            settings,
            timeout,
            forget,
            own,
            state_id: stored.state_id.clone(),
            entropy,
            run,
            rng: Rng::new(seed),
            view: View::default(),
            search,
            given_up: None,
            leaving: false,
            stays_out: false,
            active: None,
            requests: PendingRequests::default(),
            next_ticket: LogTicket(1),
            asked: None,
            waits_for: "it has just started".to_owned(),
            trouble: None,
            writing: VecDeque::new(),
            said: GroupPresence::default(),
            look_at: now,
            watched: SortedSet::new(),
            wall: WallClock::default(),
            is_restored_alone: false,
            catch_up: None,
            review: None,
            may_be_exercise: false,
            snapshot_every: SNAPSHOT_EVERY,
            out: Outbox::default(),
        };
        if stored.membership.is_some() {
            new.resume(stored, now)?;
        }
        // Peers ignore a master whose heartbeats say nothing about a group, so even the first one must.
        new.said = new.current_presence();
        Ok(new)
    }

    /// Starts the membership that is stored.
    pub(super) fn resume(&mut self, stored: StoredGroup, now: Time) -> Result<(), String> {
        let Some(membership) = stored.membership.clone() else { return Err("no membership is stored".to_owned()) };
        let ledger = match &stored.snapshot {
            Some((_, text)) => Ledger::restored(text)?,
            None => Ledger::default(),
        };
        let pace = Pace { heartbeat: self.settings.heartbeat, election: self.settings.election };
        let engine = Engine::new(&stored, pace, self.rng.next(), self.next_ticket, now)?;
        let text = format!(
            "group {}: `{}`, member {} at term {}; {} entries after the snapshot at index {}",
            membership.group_id.short(),
            self.own.group,
            membership.raft_id,
            stored.term,
            stored.entries.len(),
            stored.snapshot_index(),
        );
        self.out.log(LogLevel::Debug, text);
        self.active = Some(Box::new(ActiveMember::new(membership, engine, ledger, now)));
        self.ledger_replaced();
        self.carry_out(now);
        Ok(())
    }

    pub(super) fn ledger(&self) -> &Ledger {
        static NONE: std::sync::LazyLock<Ledger> = std::sync::LazyLock::new(Ledger::default);
        self.active.as_ref().map_or(&*NONE, |active| &active.ledger)
    }

    /// Sets how long a member may be gone before it is removed.
    pub fn forget_after(&mut self, forget: Duration) {
        self.forget = forget;
    }

    /// Whether anybody uses agreement: the ledger holds more than members, a request has come, `--expect` is set, or
    /// the masters are more than an idle pair on one machine. Until then, leaders and majorities are of no interest to
    /// people.
    pub fn is_in_use(&self) -> bool {
        self.is_in_use
    }

    /// Notes that somebody has asked who leads.
    pub fn note_interest(&mut self) {
        self.is_in_use |= !self.view.masters.is_empty();
    }

    /// What heartbeats contain about the group.
    pub fn presence(&self) -> &GroupPresence {
        &self.said
    }

    /// Whether [`Group::look`] is due.
    pub fn wants_look(&self, now: Time) -> bool {
        self.look_at <= now
    }

    /// Makes [`Group::look`] due now, because a peer has changed.
    pub fn look_soon(&mut self, now: Time) {
        self.look_at = self.look_at.min(now);
    }

    /// Every write up to this one is durable.
    pub fn written(&mut self, through: LogTicket, now: Time) {
        while self.writing.front().is_some_and(|(ticket, _)| *ticket <= through) {
            self.writing.pop_front();
        }
        if let Some(active) = &mut self.active {
            active.engine.written(through, now);
        }
        self.carry_out(now);
    }

    /// The disk refuses writes for this reason, or with `None` works again.
    pub fn troubled(&mut self, reason: Option<String>) {
        match (&reason, &self.trouble) {
            (Some(reason), None) => {
                let text = format!(
                    "the ledger cannot be written: {reason}; until it can, this node takes no part in decisions"
                );
                self.out.log(LogLevel::Warn, text);
            }
            (None, Some(_)) => self.out.log(LogLevel::Info, "the ledger can be written again".to_owned()),
            _ => {}
        }
        self.trouble = reason;
    }

    /// Whether the disk refuses to write the ledger.
    pub fn is_disk_failing(&self) -> bool {
        self.trouble.is_some()
    }

    /// The disk problem that delays requests, if any: on this node, or on members that answer but do not store entries.
    pub fn disk_trouble(&self, now: Time) -> Option<String> {
        if let Some(reason) = &self.trouble {
            return Some(format!("the disk refuses: {reason}"));
        }
        if let Some((_, since)) = self.writing.front().filter(|(_, since)| *since + SLOW <= now) {
            return Some(format!("the disk is slow: a write has been under way for {} s", Seconds(now.since(*since))));
        }
        let active = self.active.as_ref().filter(|active| active.leads())?;
        let last = active.engine.view().last;
        let progress = active.engine.progress();
        let behind = active.voters().into_iter().filter(|id| {
            let heard = active.heard.get(id).is_some_and(|at| *at + SLOW > now);
            heard && progress.iter().any(|member| member.id == *id && member.matched < last)
        });
        let behind: Vec<String> = behind.map(|id| self.called(id)).collect();
        (!behind.is_empty()).then(|| format!("alive, but has not stored the entry: {}", behind.join(", ")))
    }

    /// Handles the end of a link.
    pub fn closed(&mut self, link: LinkId, now: Time) {
        if self
            .active
            .as_ref()
            .is_none_or(|active| !active.is_large_and_settled() || active.proofs.party(link).is_some())
        {
            self.look_soon(now);
        }
        if let Some(active) = &mut self.active {
            let party = active.proofs.party(link).map(|party| party.raft_id);
            active.proofs.closed(link);
            if let Some(raft_id) = party.filter(|_| link.is_outbound()) {
                active.engine.unreachable(raft_id);
            }
        }
        self.asked.take_if(|(asked, _)| *asked == link);
        let Closed { unanswered, abandoned } = self.requests.closed(link);
        for pending in unanswered {
            self.lost_leader(pending, now);
        }
        for (over, id, pending) in abandoned {
            self.abandon(over, id, pending);
        }
        self.carry_out(now);
    }

    /// Checks the peers: searches for a group, or if there is one, proves its membership and manages the voters.
    pub fn look(&mut self, view: View, address: Address, now: Time) {
        self.look_at = now + LOOK;
        self.view = view;
        self.own.address = address;
        let mut peers = self.view.masters.iter().filter(|sight| sight.alive && sight.group == self.own.group);
        self.is_in_use |= !self.ledger().has_only_members()
            || self.ledger().members().nth(2).is_some()
            || peers.any(|sight| !sight.address.is_loopback() || sight.load.max(self.view.own_load) > (0, 0));
        self.check_catch_up(now);
        self.follow_partner(now);
        match &self.active {
            Some(_) => self.look_at_members(now),
            None => self.search(now),
        }
        let is_alone = self.view.masters.is_empty() && self.ledger().members().nth(1).is_none();
        let settled = self.active.as_ref().filter(|active| {
            (active.is_large_and_settled() || is_alone && active.leads()) && !active.proofs.is_waiting()
        });
        if let Some(active) = settled.filter(|_| self.look_at > now) {
            self.look_at = now + if active.leads() { LEADER_LOOK } else { RARE_LOOK };
        }
        self.carry_out(now);
        self.say();
    }

    fn current_presence(&self) -> GroupPresence {
        match &self.active {
            Some(active) => GroupPresence {
                group_id: Some(active.membership.group_id.clone()),
                term: active.standing.term,
                leader: active.standing.leader.and_then(|id| Some(active.ledger.member(id)?.server_id.clone())),
                founder: None,
                sees: active.ledger.members().count() as u64,
            },
            None => self.search.presence(&self.view, self.stays_out),
        }
    }

    /// Updates what heartbeats say about the group. Requests an immediate heartbeat if others wait for the change.
    fn say(&mut self) {
        let now_said = self.current_presence();
        let news = now_said.group_id != self.said.group_id
            || now_said.founder != self.said.founder
            // Nobody waits for a larger number, and each new member would cost heartbeats between all pairs.
|| now_said.sees.min(FEW_MASTERS as u64) != self.said.sees.min(FEW_MASTERS as u64);
        if news {
            self.out.notice(Notice::Hurry);
        }
        self.said = now_said;
    }

    /// Asks the node to keep calling a member.
    pub(super) fn watch(&mut self, address: Address) {
        if !address.is_wildcard() && address != self.own.address && self.watched.insert(address.clone()) {
            self.out.notice(Notice::Watch(address));
        }
    }

    /// Handles a message of an identity proof.
    pub fn proof(&mut self, link: LinkId, id: Option<RequestId>, proof: &Proof, reply: Option<Reply>, now: Time) {
        match (self.next_proof(link, proof, now), reply) {
            (Ok(Some(said)), Some(reply)) => self.out.answer(reply, Body::Proof(Box::new(said))),
            (Ok(Some(said)), None) => self.out.send(link, Message { id, body: Body::Proof(Box::new(said)) }),
            (Err(failed), Some(reply)) => {
                let (code, detail) = match failed {
                    Failed::NoGroup => (ErrorCode::NoGroup, "this node has no group yet"),
                    Failed::OtherGroup(_) => (ErrorCode::NotAMember, "this node is in another group"),
                    Failed::Wrong => (ErrorCode::NotAMember, "the proof does not fit the key of this group"),
                    Failed::Twins => (ErrorCode::NotAMember, "the id of this node is at two addresses at once"),
                    Failed::Busy => (ErrorCode::Busy, "too many nodes are being authenticated at the moment"),
                };
                self.out.error(reply, ErrorAnswer::new("HELLO", code, detail));
            }
            (Ok(None), _) | (Err(_), None) => {}
        }
        self.carry_out(now);
    }

    /// Checks one message of a proof, and returns the next one if the other end needs it.
    fn next_proof(&mut self, link: LinkId, proof: &Proof, now: Time) -> Result<Option<Proof>, Failed> {
        let active = self.active.as_mut().ok_or(Failed::NoGroup)?;
        let me = Me { own: &active.membership, server_id: &self.own.server_id, run: &self.run };
        match proof {
            Proof::Challenge { raft_id, server_id, .. } => {
                let gone = active.was_removed(*raft_id).then_some(Refuses::Gone);
                let refuses = gone.or(active.twins.is_doubled(server_id).then_some(Refuses::Twins));
                active.proofs.challenged(link, proof, refuses, me, &mut self.entropy, now).map(Some)
            }
            // A removed member proves an old identity. It must not get a valid response.
            Proof::Counter { raft_id, group_id, .. }
                if *group_id == me.own.group_id && active.was_removed(*raft_id) =>
            {
                Err(Failed::Wrong)
            }
            Proof::Counter { server_id, run, .. } => match active.proofs.countered(link, proof, me)? {
                Countered::Member(response) if *server_id != self.own.server_id => {
                    active.has_proved(link, now);
                    Ok(Some(response))
                }
                Countered::Member(_) if *run == self.run => {
                    self.out.notice(Notice::Itself(link));
                    Ok(None)
                }
                // The other end is a copy of this node, or knows of one.
                Countered::Member(response) | Countered::Twins(response) => {
                    self.twin_detected(server_id, now);
                    Ok(Some(response))
                }
                Countered::Gone => {
                    active.refused = true;
                    Ok(None)
                }
            },
            Proof::Response { proof } => {
                let responded = active.proofs.responded(link, proof, me)?;
                if self.has_proved(link, responded, now) { Ok(Some(Proof::Proved)) } else { Err(Failed::Twins) }
            }
            Proof::Proved => Ok(None),
        }
    }

    /// A member does not accept messages of this node on this link, because this node was removed or has a new member
    /// number. Starting the proof anew shows which.
    pub fn unproved(&mut self, link: LinkId) {
        if let Some(active) = &mut self.active {
            active.proofs.closed(link);
        }
    }

    /// Handles a Raft message of a member. Returns `false` if the sender has not proved its identity on this link. The
    /// message is then ignored.
    pub fn peer_message(&mut self, link: LinkId, peer_message: PeerMessage, now: Time) -> bool {
        let Some(active) = &mut self.active else { return false };
        let from = peer_message.envelope().from;
        let group_id = &peer_message.envelope().group_id;
        let proved = active
            .proofs
            .party(link)
            .is_some_and(|party| party.raft_id == from && !active.twins.is_doubled(&party.server_id));
        if !proved || *group_id != active.membership.group_id || active.was_removed(from) {
            return false;
        }
        active.heard.insert(from, now);
        // While two processes use this node's id, it takes no part in elections.
        if active.twin_until.is_some() || active.would_lower_fences(&peer_message) {
            return true;
        }
        if !self.admits(&peer_message, now) {
            return true;
        }
        let Some(active) = &mut self.active else { return false };
        if let Err(refused) = active.engine.step(peer_message, now) {
            self.out.log(LogLevel::Debug, format!("dropped a message of member {from}: {refused}"));
        }
        self.carry_out(now);
        self.check_catch_up(now);
        true
    }

    pub(super) fn write(&mut self, write: GroupWrite) {
        let ticket = self.next_ticket;
        self.next_ticket = LogTicket(ticket.0 + 1);
        self.out.output(Output::WriteGroup { ticket, write });
    }

    /// Carries out all effects of the Raft engine.
    pub(super) fn carry_out(&mut self, now: Time) {
        while let Some(effect) = self.active.as_mut().and_then(|active| active.engine.poll_action()) {
            match effect {
                election::Action::Send { to, peer_message } => self.post(to, peer_message),
                election::Action::Write { ticket, write } => {
                    self.next_ticket = self.next_ticket.max(LogTicket(ticket.0 + 1));
                    self.writing.push_back((ticket, now));
                    self.out.output(Output::WriteGroup { ticket, write });
                }
                election::Action::Apply(entry) => self.apply(&entry, now),
                election::Action::Install { head, text } => self.install(&head, &text, now),
                election::Action::Read { mark, .. } => self.confirmed(mark, now),
                election::Action::ReadLost { mark } => {
                    if let Some(pending) = self.requests.confirmed(mark) {
                        self.dispatch(pending, now);
                    }
                }
                election::Action::Role(standing) => self.standing_changed(standing, now),
            }
        }
    }

    /// Sends a Raft message: a request on the link that this node opened, an answer on the link of the request.
    fn post(&mut self, to: RaftId, peer_message: PeerMessage) {
        let Some(active) = &mut self.active else { return };
        let is_answer = matches!(peer_message, PeerMessage::Vote(_) | PeerMessage::Answer(_));
        let doubled = active.ledger.member(to).is_some_and(|member| active.twins.is_doubled(&member.server_id));
        let link = active.proofs.link_to(to, !is_answer).filter(|_| !doubled && active.twin_until.is_none());
        let Some(link) = link else {
            return active.engine.unreachable(to);
        };
        let body = match peer_message {
            PeerMessage::Elect(elect) => Body::Elect(Box::new(elect)),
            PeerMessage::Vote(vote) => Body::ElectVote(Box::new(vote)),
            PeerMessage::Agree(agree) => Body::Agree(Box::new(agree)),
            PeerMessage::Answer(answer) => Body::AgreeAnswer(Box::new(answer)),
        };
        self.out.send(link, Message::plain(body));
    }

    fn apply(&mut self, entry: &LedgerEntry, now: Time) {
        let Some(active) = &mut self.active else { return };
        let applied = active.ledger.apply(entry);
        active.clock.applied(entry, &applied, now);
        if active.ledger.index() >= active.engine.view().snapshot + self.snapshot_every {
            let index = active.ledger.index();
            let text = active.ledger.text();
            active.engine.compact(index, text, now);
        }
        if let LedgerItem::Command(command) = &entry.what
            && matches!(**command, Command::Lend(_) | Command::End { .. } | Command::Adopt { .. })
        {
            self.out.notice(Notice::LoansChanged);
        }
        self.entry_applied(&applied, now);
        self.answer_agreed(entry, &applied, now);
        let index = entry.index;
        if self.active.as_ref().is_some_and(|active| active.scheduler.proposed == index || active.change == Some(index))
        {
            self.dispatch_held(now);
        }
    }

    /// Reacts to an applied entry, whoever requested it.
    fn entry_applied(&mut self, applied: &Applied, now: Time) {
        let Some(active) = &mut self.active else { return };
        match applied {
            Applied::Freed { name, .. } if active.leads() => {
                self.requests.freed(name);
                if let Some(pending) = self.requests.next_for_lease(name) {
                    self.dispatch(pending, now);
                }
            }
            Applied::Changed { name } => {
                if let Some(name) = SettingName::parse(name) {
                    self.setting(name);
                }
            }
            Applied::Admitted(raft_id) => {
                let member = active.ledger.member(*raft_id);
                let detail = member.map(|it| format!("member {raft_id} is `{}` at {}", it.name, it.address));
                let server_id = member.map(|it| it.server_id.clone());
                self.out.event(EventKind::MemberAdmitted, server_id, detail.unwrap_or_default());
                self.look_soon(now);
            }
            Applied::Declared => self.apps_changed(now),
            Applied::Settled => self.look_soon(now),
            Applied::Removed(gone) => {
                let gone: Vec<String> = gone.iter().map(RaftId::to_string).collect();
                self.out.event(EventKind::MemberRemoved, None, format!("member {} is removed", gone.join(", ")));
                self.look_soon(now);
            }
            Applied::Adopted(adopted) => self.out.notice(Notice::Adopted(adopted.clone())),
            Applied::Granted(_) | Applied::Freed { .. } | Applied::Done | Applied::Refused(_) => {}
        }
    }

    fn install(&mut self, head: &SnapshotHead, text: &str, now: Time) {
        let Some(active) = &mut self.active else { return };
        match Ledger::restored(text) {
            Ok(ledger) => {
                active.ledger = ledger;
                self.ledger_replaced();
                self.look_soon(now);
            }
            // The engine has already accepted the snapshot, but this version cannot read it. Continuing would need
            // guesses.
            Err(why) => {
                let text =
                    format!("the snapshot at index {} cannot be read: {why}; this node leaves the group", head.index);
                self.out.log(LogLevel::Warn, text);
                self.give_up("its ledger could not be read", now);
            }
        }
    }

    fn setting(&mut self, name: SettingName) {
        let value = self.ledger().agreed(name);
        self.out.notice(Notice::Setting { name, value });
    }

    /// Tells the node about everything in a ledger that was loaded as a whole.
    fn ledger_replaced(&mut self) {
        self.out.notice(Notice::LoansChanged);
        for name in SettingName::ALL {
            self.setting(name);
        }
    }

    /// The role of this member, the term or the leader has changed.
    fn standing_changed(&mut self, standing: election::Standing, now: Time) {
        let Some(active) = &mut self.active else { return };
        let old = std::mem::replace(&mut active.standing, standing);
        self.look_at = self.look_at.min(now + LOOK);
        let led = old.role == GroupRole::Leader;
        let leads = active.leads();
        active.leaderless = standing.leader.is_none().then(|| active.leaderless.unwrap_or(now));
        if leads != led {
            active.scheduler = Default::default();
            active.logs = Default::default();
        }
        if leads && !led {
            active.clock.lead(&active.ledger, now);
            active.policy.begin();
            active.change = None;
        }
        if led && !leads {
            active.clock.resign();
            for pending in self.requests.take_lease_waiters() {
                self.dispatch(pending, now);
            }
        }
        if standing.leader.is_some() && (old.leader != standing.leader || old.term != standing.term) {
            self.report_leader(standing, now);
            self.apps_changed(now);
            self.dispatch_held(now);
            self.answer_transfer(standing.leader);
            self.look_soon(now);
        }
        self.say();
    }

    fn report_leader(&mut self, standing: election::Standing, now: Time) {
        let Some(leader) = standing.leader else { return };
        let before = self.active.as_mut().and_then(|active| active.last_leader.replace(leader));
        let Some(active) = &self.active else { return };
        // Heartbeats notice the loss of a leader much later than the election does.
        let silent = active.silent(self.settings.election, now);
        let is_lost = |id: &&RaftId| {
            let is_down = active.status(**id, &self.view, &self.own.server_id) != Status::Alive;
            silent.contains(id) && (is_down || before == Some(**id))
        };
        let all = active.voters();
        let tolerated = all.len().saturating_sub(1) / 2;
        let lost = all.iter().filter(is_lost).count().min(tolerated);
        let voters = all.len() - lost;
        let members = active.ledger.members().count();
        let spare = tolerated - lost;
        let who = if leader == active.membership.raft_id { "this node".to_owned() } else { self.called(leader) };
        let server_id = active.ledger.member(leader).map(|member| member.server_id.clone());
        let detail = match voters {
            // A new member knows its leader before it has the ledger.
            0 => format!("{who} leads at term {}; the ledger has not arrived yet", standing.term),
            _ => format!("{who} leads at term {}; {voters} of {members} vote, {spare} spare", standing.term),
        };
        self.out.event(EventKind::Leader, server_id, detail);
    }

    pub(super) fn answer(&mut self, reply: Reply, body: Body) {
        match reply.link {
            LinkId::OWN => self.out.notice(Notice::Answered { mark: reply.turn.map_or(0, Turn::number), body }),
            _ => self.out.answer(reply, body),
        }
    }

    /// The name of a member, for messages.
    pub(super) fn called(&self, raft_id: RaftId) -> String {
        match self.ledger().member(raft_id) {
            Some(member) => format!("{} at {}", member.name, member.address),
            None => format!("member {raft_id}"),
        }
    }

    /// Explains why there is no quorum: the missing voters, and what an operator can do.
    pub(super) fn no_quorum_text(&self, missing: &[RaftId]) -> String {
        let voters = self.active.as_ref().map_or(0, |active| active.voters().len());
        let needed = voters / 2 + 1;
        let there = voters - missing.len().min(voters);
        let who: Vec<String> = missing.iter().map(|id| self.called(*id)).collect();
        if let Some(text) = self.waits_after_restore(&who.join(", ")) {
            return text;
        }
        if self.may_go_alone(missing) {
            return format!(
                "{} is missing; nothing was ever agreed, so this node goes on alone when it is asked",
                who.join(", ")
            );
        }
        let exercise = if self.is_exercise() {
            ". For an exercise with a new partner, start both masters with a --peer that names the other"
        } else {
            ""
        };
        let two = if voters == 2 { "; two cannot decide alone: either may be the one that is cut off" } else { "" };
        let here = self.own.address.for_this_machine();
        format!(
            "{} of {voters} voters are missing ({}), and {needed} are needed: {} more{two}. Start them again, and the group goes \
             on. If they never come back: `node member recover --to {here}` lets this node go on without them, with its settings, leases and \
             jobs{exercise}",
            missing.len(),
            who.join(", "),
            needed.saturating_sub(there),
        )
    }
}

impl StateMachine for Group {
    type Notice = Notice;

    fn deadline(&self) -> Option<Time> {
        // A repeated request to join is sent by the next look, so it needs no deadline here.
        let active = self.active.as_ref();
        let engine = active.and_then(|active| active.engine.deadline());
        let clock = active.and_then(|active| active.clock.deadline());
        let scheduler = active.and_then(|active| active.scheduler.due);
        [Some(self.look_at), engine, clock, scheduler, self.requests.deadline()].into_iter().flatten().min()
    }

    fn tick(&mut self, now: Time) {
        if let Some(active) = &mut self.active {
            active.engine.tick(now);
        }
        self.expire_leases(now);
        self.answer_overdue(now);
        self.watch_apps(now);
        self.plan_apps(now);
        self.carry_out(now);
    }

    fn excuse(&mut self, lost: Duration, _now: Time) {
        if let Some(active) = &mut self.active {
            active.engine.delayed(lost);
            active.policy.excuse(lost);
            active.clock.excuse(lost);
        }
    }

    fn check_invariants(&self) {
        let Some(active) = &self.active else { return };
        active.proofs.check_invariants();
        active.engine.check_invariants();
        assert!(
            active.standing.leader.is_some() != active.leaderless.is_some(),
            "either a leader is known, or the time since when none is"
        );
    }

    fn outbox(&mut self) -> Option<&mut Outbox<Self::Notice>> {
        Some(&mut self.out)
    }
}
