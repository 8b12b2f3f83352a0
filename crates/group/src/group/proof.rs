//! Mutual authentication of the links between members. Both ends must prove that they know the group key before either
//! accepts an ELECT or AGREE message on the link.
//!
//! ```text
//!   outbound link:  unproved ── challenge() ─────> Challenged ── on_counter() ──> Proved
//!   accepted link:  unproved ── on_challenge() ──> Countered ── on_response() ──> Proved
//! ```
//!
//! A proof is valid for one connection.

use std::collections::BTreeMap;
use std::time::Duration;

use mutirao_state_machine::{LinkId, Membership};
use mutirao_wire::time::Time;
use mutirao_wire::{GroupId, Proof, RaftId, Refuses, ServerId};

use super::secret::{Entropy, HandshakeRole, ProofClaim};

/// The delay before an unanswered or refused challenge is repeated. The other node may have joined in the meantime.
const CHALLENGE_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of accepted links with a proof in progress or done. Anybody can open such links.
const MAX_ACCEPTED: usize = 1024;

/// The proven identity of the node at the other end of a link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct MemberIdentity {
    pub(super) raft_id: RaftId,
    pub(super) server_id: ServerId,
    /// A random id of the node's process.
    pub(super) run: String,
}

impl MemberIdentity {
    /// This identity as it appears in the text that a proof signs. It contains no zero byte.
    fn text(&self) -> String {
        format!("{}/{}/{}", self.server_id, self.raft_id, self.run)
    }
}

/// The identity of this node, for its proofs.
#[derive(Clone, Copy, Debug)]
pub(super) struct OwnIdentity<'a> {
    pub(super) membership: &'a Membership,
    pub(super) server_id: &'a ServerId,
    /// A random id of this process.
    pub(super) run: &'a str,
}

impl OwnIdentity<'_> {
    fn identity(&self) -> MemberIdentity {
        MemberIdentity { raft_id: self.membership.raft_id, server_id: self.server_id.clone(), run: self.run.to_owned() }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum ProofState {
    Challenged { asked: String, retry_at: Time },
    Countered { party: MemberIdentity, asked: String, countered: String, at: Time, refuses: Option<Refuses> },
    Proved(MemberIdentity),
}

/// The state of the proofs on all links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct LinkProofs {
    links: BTreeMap<LinkId, ProofState>,
    accepted: usize,
}

/// Why a proof failed. The link stays open, but messages of the group on it are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProofError {
    /// This node has no group yet.
    NoGroup,
    /// The other node names another group.
    OtherGroup(GroupId),
    /// The proof does not match the key, or was not requested.
    Wrong,
    /// Too many proofs are in progress.
    Busy,
    /// The key is right, but two processes use the same id.
    DuplicateId,
}

/// The result of a valid answer to a challenge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CounterOutcome {
    /// The other end is a member. It needs this response to accept this node as well.
    Member(Proof),
    /// The other end says that this node was removed from the group.
    Removed,
    /// The other end says that two processes use this node's id. It needs this response to know that this process is
    /// alive.
    DuplicateId(Proof),
}

/// A node that has proved its identity on an accepted link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct VerifiedPeer {
    pub(super) party: MemberIdentity,
    /// When the challenge was created. The peer was alive then or later.
    pub(super) challenged_at: Time,
    /// Whether this node has refused the peer.
    pub(super) refused: bool,
}

impl LinkProofs {
    /// The challenge to send on a link that this node opened, if one is due.
    pub(super) fn challenge(
        &mut self,
        link: LinkId,
        me: OwnIdentity<'_>,
        entropy: &mut Entropy,
        now: Time,
    ) -> Option<Proof> {
        match self.links.get(&link) {
            Some(ProofState::Challenged { retry_at, .. }) if *retry_at <= now => {}
            Some(_) => return None,
            None => {}
        }
        let challenge = entropy.challenge();
        self.links
            .insert(link, ProofState::Challenged { asked: challenge.clone(), retry_at: now + CHALLENGE_RETRY_DELAY });
        let group_id = me.membership.group_id.clone();
        let MemberIdentity { raft_id, server_id, run } = me.identity();
        Some(Proof::Challenge { group_id, raft_id, server_id, run, challenge })
    }

    /// Answers a challenge on an accepted link. If `refuses` is set, the answer also tells the other node why it is not
    /// accepted as a member.
    pub(super) fn on_challenge(
        &mut self,
        link: LinkId,
        proof: &Proof,
        refuses: Option<Refuses>,
        me: OwnIdentity<'_>,
        entropy: &mut Entropy,
        now: Time,
    ) -> Result<Proof, ProofError> {
        let Proof::Challenge { group_id, raft_id, server_id, run, challenge } = proof else {
            return Err(ProofError::Wrong);
        };
        if *group_id != me.membership.group_id {
            return Err(ProofError::OtherGroup(group_id.clone()));
        }
        if link.is_outbound() {
            return Err(ProofError::Wrong);
        }
        if !self.links.contains_key(&link) {
            if self.accepted >= MAX_ACCEPTED {
                return Err(ProofError::Busy);
            }
            self.accepted += 1;
        }
        let initiator = MemberIdentity { raft_id: *raft_id, server_id: server_id.clone(), run: run.clone() };
        let countered = entropy.challenge();
        let accepter = me.identity();
        let claim = ProofClaim {
            end: HandshakeRole::Accepter { refuses },
            group_id: me.membership.group_id.as_str(),
            initiator: &initiator.text(),
            accepter: &accepter.text(),
            asked: challenge,
            countered: &countered,
        };
        let proof = claim.prove(&me.membership.key);
        let MemberIdentity { raft_id, server_id, run } = accepter;
        let group_id = me.membership.group_id.clone();
        let challenge = countered.clone();
        let asked = claim.asked.to_owned();
        self.links.insert(link, ProofState::Countered { party: initiator, asked, countered, at: now, refuses });
        Ok(Proof::Counter { group_id, raft_id, server_id, run, challenge, proof, refuses })
    }

    /// Checks the answer to a challenge on a link that this node opened. Unless it is a refusal, the link leads to a
    /// member from now on.
    pub(super) fn on_counter(
        &mut self,
        link: LinkId,
        proof: &Proof,
        me: OwnIdentity<'_>,
    ) -> Result<CounterOutcome, ProofError> {
        let Proof::Counter { group_id, raft_id, server_id, run, challenge, proof, refuses } = proof else {
            return Err(ProofError::Wrong);
        };
        let Some(ProofState::Challenged { asked, .. }) = self.links.get(&link) else { return Err(ProofError::Wrong) };
        if *group_id != me.membership.group_id {
            return Err(ProofError::OtherGroup(group_id.clone()));
        }
        let identity = MemberIdentity { raft_id: *raft_id, server_id: server_id.clone(), run: run.clone() };
        let claim = ProofClaim {
            end: HandshakeRole::Accepter { refuses: *refuses },
            group_id: me.membership.group_id.as_str(),
            initiator: &me.identity().text(),
            accepter: &identity.text(),
            asked,
            countered: challenge,
        };
        if !claim.verify(&me.membership.key, proof) {
            return Err(ProofError::Wrong);
        }
        let response =
            Proof::Response { proof: ProofClaim { end: HandshakeRole::Initiator, ..claim }.prove(&me.membership.key) };
        // After a refusal the link keeps its state, and the challenge is repeated later.
        Ok(match refuses {
            None => {
                self.links.insert(link, ProofState::Proved(identity));
                CounterOutcome::Member(response)
            }
            Some(Refuses::Gone) => CounterOutcome::Removed,
            Some(Refuses::Twins) => CounterOutcome::DuplicateId(response),
        })
    }

    /// Checks the response on an accepted link.
    pub(super) fn on_response(
        &mut self,
        link: LinkId,
        proof: &str,
        me: OwnIdentity<'_>,
    ) -> Result<VerifiedPeer, ProofError> {
        let Some(ProofState::Countered { party: identity, asked, countered, at, refuses }) = self.links.get(&link)
        else {
            return Err(ProofError::Wrong);
        };
        let claim = ProofClaim {
            end: HandshakeRole::Initiator,
            group_id: me.membership.group_id.as_str(),
            initiator: &identity.text(),
            accepter: &me.identity().text(),
            asked,
            countered,
        };
        let is_valid = claim.verify(&me.membership.key, proof);
        let responded = VerifiedPeer { party: identity.clone(), challenged_at: *at, refused: refuses.is_some() };
        if is_valid && !responded.refused {
            self.links.insert(link, ProofState::Proved(responded.party.clone()));
        } else {
            self.on_link_closed(link);
        }
        if is_valid { Ok(responded) } else { Err(ProofError::Wrong) }
    }

    /// The accepted links authenticated by another process with the same server id. That process has either exited, or
    /// is a duplicate that will authenticate again.
    pub(super) fn links_of_other_processes(&self, identity: &MemberIdentity) -> Vec<LinkId> {
        let other = |(link, state): (&LinkId, &ProofState)| {
            let other =
                matches!(state, ProofState::Proved(it) if it.server_id == identity.server_id && it.run != identity.run);
            (other && !link.is_outbound()).then_some(*link)
        };
        self.links.iter().filter_map(other).collect()
    }

    /// Repeats the proofs on all links that this node opened, because the other ends may no longer accept this node as
    /// a member.
    pub(super) fn reverify_outbound(&mut self) {
        self.links.retain(|link, state| !link.is_outbound() || !matches!(state, ProofState::Proved(_)));
    }

    /// Whether any challenge sent by this node is still unanswered.
    pub(super) fn is_waiting(&self) -> bool {
        self.links.values().any(|state| matches!(state, ProofState::Challenged { .. }))
    }

    /// Removes a link's authentication state.
    pub(super) fn on_link_closed(&mut self, link: LinkId) {
        if self.links.remove(&link).is_some() && !link.is_outbound() {
            self.accepted -= 1;
        }
    }

    /// The proven identity at the other end of this link.
    pub(super) fn identity(&self, link: LinkId) -> Option<&MemberIdentity> {
        match self.links.get(&link) {
            Some(ProofState::Proved(identity)) => Some(identity),
            _ => None,
        }
    }

    /// The newest authenticated link to this member, either outbound or inbound as `outbound` specifies.
    pub(super) fn link_to(&self, raft_id: RaftId, outbound: bool) -> Option<LinkId> {
        let leads = |(link, state): (&LinkId, &ProofState)| {
            let fits = matches!(state, ProofState::Proved(identity) if identity.raft_id == raft_id);
            (fits && link.is_outbound() == outbound).then_some(*link)
        };
        self.links.iter().rev().find_map(leads)
    }

    /// Panics if the state is inconsistent.
    pub(super) fn check_invariants(&self) {
        assert_eq!(
            self.accepted,
            self.links.keys().filter(|link| !link.is_outbound()).count(),
            "accepted links are counted"
        );
        for (link, state) in &self.links {
            let outbound = matches!(state, ProofState::Challenged { .. });
            let accepted = matches!(state, ProofState::Countered { .. });
            assert!(!outbound || link.is_outbound(), "only the end that dialled sends a challenge first");
            assert!(!accepted || !link.is_outbound(), "only the end that accepted answers a challenge");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTBOUND: LinkId = LinkId(1);
    const ACCEPTED: LinkId = LinkId(2);
    const RUN: &str = "00112233445566778899aabbccddeeff";
    const CHALLENGED_AT: Time = Time::ZERO;

    struct ProofEndpoint {
        own: Membership,
        server_id: ServerId,
        proofs: LinkProofs,
        entropy: Entropy,
    }

    impl ProofEndpoint {
        fn challenge(&mut self, link: LinkId, now: Time) -> Option<Proof> {
            let me = OwnIdentity { membership: &self.own, server_id: &self.server_id, run: RUN };
            self.proofs.challenge(link, me, &mut self.entropy, now)
        }

        fn on_challenge(&mut self, link: LinkId, proof: &Proof, refuses: Option<Refuses>) -> Result<Proof, ProofError> {
            let me = OwnIdentity { membership: &self.own, server_id: &self.server_id, run: RUN };
            self.proofs.on_challenge(link, proof, refuses, me, &mut self.entropy, CHALLENGED_AT)
        }

        fn on_counter(&mut self, link: LinkId, proof: &Proof) -> Result<CounterOutcome, ProofError> {
            self.proofs.on_counter(
                link,
                proof,
                OwnIdentity { membership: &self.own, server_id: &self.server_id, run: RUN },
            )
        }

        fn on_response(&mut self, link: LinkId, proof: &str) -> Result<VerifiedPeer, ProofError> {
            self.proofs.on_response(
                link,
                proof,
                OwnIdentity { membership: &self.own, server_id: &self.server_id, run: RUN },
            )
        }
    }

    fn side(raft_id: u64, key: &str, draw: u8) -> ProofEndpoint {
        let group_id = GroupId::new("00000000-aaaa").unwrap();
        let own = Membership { group_id, raft_id: RaftId(raft_id), key: key.to_owned() };
        let server_id = ServerId::new(format!("server-{raft_id}")).unwrap();
        ProofEndpoint { own, server_id, proofs: LinkProofs::default(), entropy: Entropy::new([draw; 32]) }
    }

    fn handshake(a: &mut ProofEndpoint, b: &mut ProofEndpoint) -> Result<(Proof, Proof, Proof), ProofError> {
        let challenge = a.challenge(OUTBOUND, Time::ZERO).expect("due");
        let counter = b.on_challenge(ACCEPTED, &challenge, None)?;
        let CounterOutcome::Member(response) = a.on_counter(OUTBOUND, &counter)? else { panic!("nobody refuses") };
        let Proof::Response { proof } = &response else { panic!("{response:?}") };
        b.on_response(ACCEPTED, proof)?;
        a.proofs.check_invariants();
        b.proofs.check_invariants();
        Ok((challenge, counter, response))
    }

    #[test]
    fn a_refusal_is_authenticated_and_the_refused_node_is_not_trusted() {
        for refuses in [Refuses::Gone, Refuses::Twins] {
            let mut a = side(1, "key", 1);
            let mut b = side(2, "key", 2);
            let challenge = a.challenge(OUTBOUND, Time::ZERO).unwrap();
            let counter = b.on_challenge(ACCEPTED, &challenge, Some(refuses)).unwrap();
            // An attacker who alters the refusal field invalidates the proof, and so can neither make a member leave
            // its group nor get a refused node accepted.
            for other in [None, Some(Refuses::Gone), Some(Refuses::Twins)].into_iter().filter(|it| *it != Some(refuses))
            {
                let mut forged = counter.clone();
                if let Proof::Counter { refuses, .. } = &mut forged {
                    *refuses = other;
                }
                assert_eq!(a.on_counter(OUTBOUND, &forged), Err(ProofError::Wrong));
            }
            let outcome = a.on_counter(OUTBOUND, &counter).unwrap();
            assert_eq!(a.proofs.identity(OUTBOUND), None);
            match (refuses, outcome) {
                (Refuses::Gone, CounterOutcome::Removed) => {}
                (Refuses::Twins, CounterOutcome::DuplicateId(Proof::Response { proof })) => {
                    let lives = b.on_response(ACCEPTED, &proof).unwrap();
                    assert_eq!(
                        (lives.party.raft_id, lives.refused, lives.challenged_at),
                        (RaftId(1), true, CHALLENGED_AT)
                    );
                    assert_eq!(b.proofs.identity(ACCEPTED), None);
                    b.proofs.check_invariants();
                }
                (_, outcome) => panic!("{outcome:?}"),
            }
        }
    }

    #[test]
    fn members_with_the_same_key_authenticate_each_other() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        handshake(&mut a, &mut b).unwrap();
        assert_eq!(a.proofs.identity(OUTBOUND).map(|identity| identity.raft_id), Some(RaftId(2)));
        assert_eq!(b.proofs.identity(ACCEPTED).map(|identity| identity.raft_id), Some(RaftId(1)));
        assert_eq!(a.proofs.link_to(RaftId(2), true), Some(OUTBOUND));
        assert_eq!(b.proofs.link_to(RaftId(1), false), Some(ACCEPTED));
        b.proofs.on_link_closed(ACCEPTED);
        assert_eq!(b.proofs.identity(ACCEPTED), None);
        b.proofs.check_invariants();
    }

    #[test]
    fn reverifying_challenges_the_outbound_links_again() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        handshake(&mut a, &mut b).unwrap();
        a.proofs.reverify_outbound();
        b.proofs.reverify_outbound();
        assert_eq!(a.proofs.identity(OUTBOUND), None);
        assert!(b.proofs.identity(ACCEPTED).is_some(), "the other end asks for itself");
        handshake(&mut a, &mut b).unwrap();
        assert!(a.proofs.identity(OUTBOUND).is_some());
    }

    #[test]
    fn another_key_or_group_is_refused_by_either_end() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "other", 2);
        assert_eq!(handshake(&mut a, &mut b), Err(ProofError::Wrong));
        assert_eq!((a.proofs.identity(OUTBOUND), b.proofs.identity(ACCEPTED)), (None, None));
        let mut c = side(3, "key", 3);
        c.own.group_id = GroupId::new("00000000-bbbb").unwrap();
        let mut a = side(1, "key", 1);
        assert_eq!(handshake(&mut a, &mut c), Err(ProofError::OtherGroup(a.own.group_id.clone())));
    }

    #[test]
    fn a_replayed_proof_is_rejected_on_another_connection() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        let (challenge, counter, response) = handshake(&mut a, &mut b).unwrap();
        // An attacker repeats the member's message on a new connection.
        let fresh = LinkId(4);
        b.on_challenge(fresh, &challenge, None).unwrap();
        let Proof::Response { proof } = &response else { panic!("{response:?}") };
        assert_eq!(b.on_response(fresh, proof), Err(ProofError::Wrong));
        assert_eq!(b.proofs.identity(fresh), None);
        // An attacker repeats the accepter's answer.
        let second_link = LinkId(5);
        a.challenge(second_link, Time::ZERO).unwrap();
        assert_eq!(a.on_counter(second_link, &counter), Err(ProofError::Wrong));
        // The accepter's proof is not valid for the initiator, so it cannot be reflected.
        let Proof::Counter { proof, .. } = &counter else { panic!("{counter:?}") };
        b.on_challenge(fresh, &challenge, None).unwrap();
        assert_eq!(b.on_response(fresh, proof), Err(ProofError::Wrong));
    }

    #[test]
    fn an_unanswered_challenge_is_repeated_after_a_delay() {
        let mut a = side(1, "key", 1);
        let mut ask = |now| a.challenge(OUTBOUND, now).is_some();
        assert!(ask(Time::ZERO));
        assert!(!ask(Time::ZERO + CHALLENGE_RETRY_DELAY - Duration::from_micros(1)));
        assert!(ask(Time::ZERO + CHALLENGE_RETRY_DELAY));
    }

    #[test]
    fn unauthenticated_links_cannot_grow_the_table_without_bounds() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        let challenge = a.challenge(OUTBOUND, Time::ZERO).unwrap();
        for nth in 0..MAX_ACCEPTED as u64 {
            b.on_challenge(LinkId(nth * 2), &challenge, None).unwrap();
        }
        let next = LinkId(MAX_ACCEPTED as u64 * 2);
        let refused = b.on_challenge(next, &challenge, None);
        assert_eq!(refused, Err(ProofError::Busy));
        b.proofs.check_invariants();
    }
}
