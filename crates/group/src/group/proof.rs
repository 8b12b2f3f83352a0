//! Identity proofs on links between members. Both ends must prove that they know the key of the group before either
//! accepts an ELECT or AGREE message there.
//!
//! ```text
//!   dialled link:   unproved ── challenge() ──> Challenged ── counter() ──> Proved
//!   accepted link:  unproved ── challenged() ──> Countered ── response() ──> Proved
//! ```
//!
//! A proof is valid for one connection.

use std::time::Duration;

use mutirao_sorted::SortedMap;
use mutirao_state_machine::{LinkId, Membership};
use mutirao_wire::time::Time;
use mutirao_wire::{GroupId, LEDGER_VERSION, Proof, RaftId, Refuses, ServerId};

use super::secret::{Claim, End, Entropy};

/// Pause before an unanswered or refused challenge is repeated. The other node may have joined in the meantime.
const AGAIN: Duration = Duration::from_millis(500);

/// The most accepted links with a proof in progress or done. Anybody can open such links.
const MAX_ACCEPTED: usize = 1024;

/// The proven identity of the node at the other end of a link.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Party {
    pub(super) raft_id: RaftId,
    pub(super) server_id: ServerId,
    /// A random id of its process.
    pub(super) run: String,
    /// The ledger version that it understands, see [`LEDGER_VERSION`]. Not signed, because version 0.1 does not send
    /// it.
    pub(super) ledger: u64,
}

impl Party {
    /// The signed text. No id contains a zero byte.
    fn text(&self) -> String {
        format!("{}/{}/{}", self.server_id, self.raft_id, self.run)
    }
}

/// The identity of this node, for its proofs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Me<'a> {
    pub(super) own: &'a Membership,
    pub(super) server_id: &'a ServerId,
    /// A random id of this process.
    pub(super) run: &'a str,
}

impl Me<'_> {
    fn party(&self) -> Party {
        Party {
            raft_id: self.own.raft_id,
            server_id: self.server_id.clone(),
            run: self.run.to_owned(),
            ledger: LEDGER_VERSION,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum State {
    Challenged { asked: String, again: Time },
    Countered { party: Party, asked: String, countered: String, at: Time, refuses: Option<Refuses> },
    Proved(Party),
}

/// The state of the proofs on all links.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Proofs {
    links: SortedMap<LinkId, State>,
    accepted: usize,
}

/// Why a proof failed. The link stays open, but messages of the group on it are ignored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Failed {
    /// This node has no group yet.
    NoGroup,
    /// The other node names another group.
    OtherGroup(GroupId),
    /// The proof does not fit the key, or was not requested.
    Wrong,
    /// Too many proofs are in progress.
    Busy,
    /// The key is right, but two processes use the same id.
    Twins,
}

/// The result of a valid answer to a challenge.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Countered {
    /// The other end is a member. It needs this response to accept this node as well.
    Member(Proof),
    /// It says that this node was removed from the group.
    Gone,
    /// It says that two processes use this node's id. It needs this response to know that this one is alive.
    Twins(Proof),
}

/// A node that has proved its identity on an accepted link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Responded {
    pub(super) party: Party,
    /// When its challenge was created. The node was alive then or later.
    pub(super) drawn: Time,
    /// Whether this node has refused it.
    pub(super) refused: bool,
}

impl Proofs {
    /// The challenge to send on a link that this node opened, if one is due.
    pub(super) fn challenge(&mut self, link: LinkId, me: Me<'_>, entropy: &mut Entropy, now: Time) -> Option<Proof> {
        match self.links.get(&link) {
            Some(State::Challenged { again, .. }) if *again <= now => {}
            Some(_) => return None,
            None => {}
        }
        let challenge = entropy.challenge();
        self.links.insert(link, State::Challenged { asked: challenge.clone(), again: now + AGAIN });
        let group_id = me.own.group_id.clone();
        let Party { raft_id, server_id, run, ledger } = me.party();
        Some(Proof::Challenge { group_id, raft_id, server_id, run, challenge, ledger })
    }

    /// Answers a challenge on an accepted link. With `refuses`, the answer contains the reason for a refusal.
    pub(super) fn challenged(
        &mut self,
        link: LinkId,
        proof: &Proof,
        refuses: Option<Refuses>,
        me: Me<'_>,
        entropy: &mut Entropy,
        now: Time,
    ) -> Result<Proof, Failed> {
        let Proof::Challenge { group_id, raft_id, server_id, run, challenge, ledger } = proof else {
            return Err(Failed::Wrong);
        };
        if *group_id != me.own.group_id {
            return Err(Failed::OtherGroup(group_id.clone()));
        }
        if link.is_outbound() {
            return Err(Failed::Wrong);
        }
        if !self.links.contains_key(&link) {
            if self.accepted >= MAX_ACCEPTED {
                return Err(Failed::Busy);
            }
            self.accepted += 1;
        }
        let dialler = Party { raft_id: *raft_id, server_id: server_id.clone(), run: run.clone(), ledger: *ledger };
        let countered = entropy.challenge();
        let accepter = me.party();
        let claim = Claim {
            end: End::Accepter { refuses },
            group_id: me.own.group_id.as_str(),
            dialler: &dialler.text(),
            accepter: &accepter.text(),
            asked: challenge,
            countered: &countered,
        };
        let proof = claim.prove(&me.own.key);
        let Party { raft_id, server_id, run, ledger } = accepter;
        let group_id = me.own.group_id.clone();
        let challenge = countered.clone();
        let asked = claim.asked.to_owned();
        self.links.insert(link, State::Countered { party: dialler, asked, countered, at: now, refuses });
        Ok(Proof::Counter { group_id, raft_id, server_id, run, challenge, proof, refuses, ledger })
    }

    /// Checks the answer to a challenge on a link that this node opened. Unless it is a refusal, the link leads to a
    /// member from now on.
    pub(super) fn countered(&mut self, link: LinkId, proof: &Proof, me: Me<'_>) -> Result<Countered, Failed> {
        let Proof::Counter { group_id, raft_id, server_id, run, challenge, proof, refuses, ledger } = proof else {
            return Err(Failed::Wrong);
        };
        let Some(State::Challenged { asked, .. }) = self.links.get(&link) else { return Err(Failed::Wrong) };
        if *group_id != me.own.group_id {
            return Err(Failed::OtherGroup(group_id.clone()));
        }
        let party = Party { raft_id: *raft_id, server_id: server_id.clone(), run: run.clone(), ledger: *ledger };
        let claim = Claim {
            end: End::Accepter { refuses: *refuses },
            group_id: me.own.group_id.as_str(),
            dialler: &me.party().text(),
            accepter: &party.text(),
            asked,
            countered: challenge,
        };
        if !claim.holds(&me.own.key, proof) {
            return Err(Failed::Wrong);
        }
        let response = Proof::Response { proof: Claim { end: End::Dialler, ..claim }.prove(&me.own.key) };
        // After a refusal the link keeps its state, and the challenge is repeated later.
        Ok(match refuses {
            None => {
                self.links.insert(link, State::Proved(party));
                Countered::Member(response)
            }
            Some(Refuses::Gone) => Countered::Gone,
            Some(Refuses::Twins) => Countered::Twins(response),
        })
    }

    /// Checks the response on an accepted link.
    pub(super) fn responded(&mut self, link: LinkId, proof: &str, me: Me<'_>) -> Result<Responded, Failed> {
        let Some(State::Countered { party, asked, countered, at, refuses }) = self.links.get(&link) else {
            return Err(Failed::Wrong);
        };
        let claim = Claim {
            end: End::Dialler,
            group_id: me.own.group_id.as_str(),
            dialler: &party.text(),
            accepter: &me.party().text(),
            asked,
            countered,
        };
        let holds = claim.holds(&me.own.key, proof);
        let responded = Responded { party: party.clone(), drawn: *at, refused: refuses.is_some() };
        if holds && !responded.refused {
            self.links.insert(link, State::Proved(responded.party.clone()));
        } else {
            self.closed(link);
        }
        if holds { Ok(responded) } else { Err(Failed::Wrong) }
    }

    /// Accepted links that another process with the same id has proved. That process has ended, or it is a twin that
    /// will prove its identity again.
    pub(super) fn of_other_runs(&self, party: &Party) -> Vec<LinkId> {
        let other = |(link, state): (&LinkId, &State)| {
            let other = matches!(state, State::Proved(it) if it.server_id == party.server_id && it.run != party.run);
            (other && !link.is_outbound()).then_some(*link)
        };
        self.links.iter().filter_map(other).collect()
    }

    /// Repeats the proofs on all links that this node opened, because the other ends may no longer accept this node as
    /// a member.
    pub(super) fn doubt(&mut self) {
        self.links.retain(|link, state| !link.is_outbound() || !matches!(state, State::Proved(_)));
    }

    /// Whether a challenge of this node waits for its answer.
    pub(super) fn is_waiting(&self) -> bool {
        self.links.values().any(|state| matches!(state, State::Challenged { .. }))
    }

    /// Forgets a link.
    pub(super) fn closed(&mut self, link: LinkId) {
        if self.links.remove(&link).is_some() && !link.is_outbound() {
            self.accepted -= 1;
        }
    }

    /// The proven identity at the other end of this link.
    pub(super) fn party(&self, link: LinkId) -> Option<&Party> {
        match self.links.get(&link) {
            Some(State::Proved(party)) => Some(party),
            _ => None,
        }
    }

    /// The newest link to this member. `dialled` selects links that this node opened or links that it accepted.
    pub(super) fn link_to(&self, raft_id: RaftId, dialled: bool) -> Option<LinkId> {
        let leads = |(link, state): (&LinkId, &State)| {
            let fits = matches!(state, State::Proved(party) if party.raft_id == raft_id);
            (fits && link.is_outbound() == dialled).then_some(*link)
        };
        self.links.iter().rev().find_map(leads)
    }

    /// Panics if the state contradicts itself.
    pub(super) fn check_invariants(&self) {
        assert_eq!(
            self.accepted,
            self.links.keys().filter(|link| !link.is_outbound()).count(),
            "accepted links are counted"
        );
        for (link, state) in &self.links {
            let dialled = matches!(state, State::Challenged { .. });
            let accepted = matches!(state, State::Countered { .. });
            assert!(!dialled || link.is_outbound(), "only the end that dialled sends a challenge first");
            assert!(!accepted || !link.is_outbound(), "only the end that accepted answers a challenge");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DIALLED: LinkId = LinkId(1);
    const ACCEPTED: LinkId = LinkId(2);
    const RUN: &str = "00112233445566778899aabbccddeeff";
    const DRAWN: Time = Time::ZERO;

    struct Side {
        own: Membership,
        server_id: ServerId,
        proofs: Proofs,
        entropy: Entropy,
    }

    impl Side {
        fn challenge(&mut self, link: LinkId, now: Time) -> Option<Proof> {
            let me = Me { own: &self.own, server_id: &self.server_id, run: RUN };
            self.proofs.challenge(link, me, &mut self.entropy, now)
        }

        fn challenged(&mut self, link: LinkId, proof: &Proof, refuses: Option<Refuses>) -> Result<Proof, Failed> {
            let me = Me { own: &self.own, server_id: &self.server_id, run: RUN };
            self.proofs.challenged(link, proof, refuses, me, &mut self.entropy, DRAWN)
        }

        fn countered(&mut self, link: LinkId, proof: &Proof) -> Result<Countered, Failed> {
            self.proofs.countered(link, proof, Me { own: &self.own, server_id: &self.server_id, run: RUN })
        }

        fn responded(&mut self, link: LinkId, proof: &str) -> Result<Responded, Failed> {
            self.proofs.responded(link, proof, Me { own: &self.own, server_id: &self.server_id, run: RUN })
        }
    }

    fn side(raft_id: u64, key: &str, draw: u8) -> Side {
        let group_id = GroupId::new("00000000-aaaa").unwrap();
        let own = Membership { group_id, raft_id: RaftId(raft_id), key: key.to_owned() };
        let server_id = ServerId::new(format!("server-{raft_id}")).unwrap();
        Side { own, server_id, proofs: Proofs::default(), entropy: Entropy::new([draw; 32]) }
    }

    fn handshake(a: &mut Side, b: &mut Side) -> Result<(Proof, Proof, Proof), Failed> {
        let challenge = a.challenge(DIALLED, Time::ZERO).expect("due");
        let counter = b.challenged(ACCEPTED, &challenge, None)?;
        let Countered::Member(response) = a.countered(DIALLED, &counter)? else { panic!("nobody refuses") };
        let Proof::Response { proof } = &response else { panic!("{response:?}") };
        b.responded(ACCEPTED, proof)?;
        a.proofs.check_invariants();
        b.proofs.check_invariants();
        Ok((challenge, counter, response))
    }

    #[test]
    fn who_is_refused_hears_it_from_a_member_and_is_not_believed() {
        for refuses in [Refuses::Gone, Refuses::Twins] {
            let mut a = side(1, "key", 1);
            let mut b = side(2, "key", 2);
            let challenge = a.challenge(DIALLED, Time::ZERO).unwrap();
            let counter = b.challenged(ACCEPTED, &challenge, Some(refuses)).unwrap();
            // An attacker on the network cannot make a member leave its group, or get access to it.
            for other in [None, Some(Refuses::Gone), Some(Refuses::Twins)].into_iter().filter(|it| *it != Some(refuses))
            {
                let mut forged = counter.clone();
                if let Proof::Counter { refuses, .. } = &mut forged {
                    *refuses = other;
                }
                assert_eq!(a.countered(DIALLED, &forged), Err(Failed::Wrong));
            }
            let said = a.countered(DIALLED, &counter).unwrap();
            assert_eq!(a.proofs.party(DIALLED), None);
            match (refuses, said) {
                (Refuses::Gone, Countered::Gone) => {}
                (Refuses::Twins, Countered::Twins(Proof::Response { proof })) => {
                    let lives = b.responded(ACCEPTED, &proof).unwrap();
                    assert_eq!((lives.party.raft_id, lives.refused, lives.drawn), (RaftId(1), true, DRAWN));
                    assert_eq!(b.proofs.party(ACCEPTED), None);
                    b.proofs.check_invariants();
                }
                (_, said) => panic!("{said:?}"),
            }
        }
    }

    #[test]
    fn two_that_know_the_key_prove_it_to_each_other() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        handshake(&mut a, &mut b).unwrap();
        assert_eq!(a.proofs.party(DIALLED).map(|party| party.raft_id), Some(RaftId(2)));
        assert_eq!(b.proofs.party(ACCEPTED).map(|party| party.raft_id), Some(RaftId(1)));
        assert_eq!(a.proofs.link_to(RaftId(2), true), Some(DIALLED));
        assert_eq!(b.proofs.link_to(RaftId(1), false), Some(ACCEPTED));
        b.proofs.closed(ACCEPTED);
        assert_eq!(b.proofs.party(ACCEPTED), None);
        b.proofs.check_invariants();
    }

    #[test]
    fn who_doubts_asks_again_on_the_links_that_it_dialled() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        handshake(&mut a, &mut b).unwrap();
        a.proofs.doubt();
        b.proofs.doubt();
        assert_eq!(a.proofs.party(DIALLED), None);
        assert!(b.proofs.party(ACCEPTED).is_some(), "the other end asks for itself");
        handshake(&mut a, &mut b).unwrap();
        assert!(a.proofs.party(DIALLED).is_some());
    }

    #[test]
    fn another_key_or_group_is_refused_by_either_end() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "other", 2);
        assert_eq!(handshake(&mut a, &mut b), Err(Failed::Wrong));
        assert_eq!((a.proofs.party(DIALLED), b.proofs.party(ACCEPTED)), (None, None));
        let mut c = side(3, "key", 3);
        c.own.group_id = GroupId::new("00000000-bbbb").unwrap();
        let mut a = side(1, "key", 1);
        assert_eq!(handshake(&mut a, &mut c), Err(Failed::OtherGroup(a.own.group_id.clone())));
    }

    #[test]
    fn what_was_recorded_proves_nothing_on_another_connection() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        let (challenge, counter, response) = handshake(&mut a, &mut b).unwrap();
        // An attacker repeats the member's message on a new connection.
        let fresh = LinkId(4);
        b.challenged(fresh, &challenge, None).unwrap();
        let Proof::Response { proof } = &response else { panic!("{response:?}") };
        assert_eq!(b.responded(fresh, proof), Err(Failed::Wrong));
        assert_eq!(b.proofs.party(fresh), None);
        // An attacker repeats the accepter's answer.
        let again = LinkId(5);
        a.challenge(again, Time::ZERO).unwrap();
        assert_eq!(a.countered(again, &counter), Err(Failed::Wrong));
        // The accepter's proof is not valid for the dialler, so it cannot be sent back.
        let Proof::Counter { proof, .. } = &counter else { panic!("{counter:?}") };
        b.challenged(fresh, &challenge, None).unwrap();
        assert_eq!(b.responded(fresh, proof), Err(Failed::Wrong));
    }

    #[test]
    fn a_challenge_without_an_answer_is_said_again_and_not_at_once() {
        let mut a = side(1, "key", 1);
        let mut ask = |now| a.challenge(DIALLED, now).is_some();
        assert!(ask(Time::ZERO));
        assert!(!ask(Time::ZERO + AGAIN - Duration::from_micros(1)));
        assert!(ask(Time::ZERO + AGAIN));
    }

    #[test]
    fn strangers_do_not_fill_the_table_without_bounds() {
        let mut a = side(1, "key", 1);
        let mut b = side(2, "key", 2);
        let challenge = a.challenge(DIALLED, Time::ZERO).unwrap();
        for nth in 0..MAX_ACCEPTED as u64 {
            b.challenged(LinkId(nth * 2), &challenge, None).unwrap();
        }
        let next = LinkId(MAX_ACCEPTED as u64 * 2);
        let refused = b.challenged(next, &challenge, None);
        assert_eq!(refused, Err(Failed::Busy));
        b.proofs.check_invariants();
    }
}
