//! The ledger entries about workers: loans, and adoptions of *orphans* (workers whose master has failed).
//!
//! Only members may request these entries. The leader chooses each orphan's new owner by the loads reported in
//! heartbeats, so that a failed master's workers are spread across the group.

use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::masters::RegistryView;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Address, Adoption, Body, Command, ErrorCode, LentWorker, LoanAction, LoanDone, LoanId, LoanRecord, Orphan,
    RequestSeq, ServerId,
};

use super::pending::REQUEST_TIMEOUT;
use super::state_machine::ConsensusGroup;
use crate::ledger::Ledger;

impl ConsensusGroup {
    /// Sends this node's own request to the group. The answer is a [`super::GroupNotice::Answered`] with this `tag`,
    /// and comes within five seconds plus an election.
    pub fn ask(&mut self, tag: u64, action: LoanAction, now: Time) {
        let reply = Reply { link: LinkId::OWN, id: None, seq: RequestSeq::new(tag) };
        self.on_request(LinkId::OWN, reply, Body::LoanAction(Box::new(action)), now);
    }

    /// Whether a master belongs to the group, as far as this node knows.
    pub fn has_member(&self, server_id: &ServerId) -> bool {
        self.ledger().member_by_server(server_id).is_some()
    }

    /// The member that has proved its identity on this link.
    pub fn authenticated_member(&self, link: LinkId) -> Option<&ServerId> {
        let active = self.active.as_ref()?;
        let identity = active.proofs.identity(link)?;
        active.ledger.member(identity.raft_id).map(|member| &member.server_id)
    }

    /// The address of a member.
    pub fn member_address(&self, server_id: &ServerId) -> Option<Address> {
        self.ledger().member_by_server(server_id).map(|(_, member)| member.address.clone())
    }

    /// The latest adoption of a worker, as far as this node knows.
    pub fn adoption(&self, worker: &ServerId) -> Option<&Adoption> {
        self.ledger().adoption(worker)
    }

    /// The open loans of an owner, as far as this node knows.
    pub fn loans_of(&self, owner: &ServerId) -> Vec<LentWorker> {
        self.ledger().loans().filter(|loan| loan.owner == *owner).cloned().collect()
    }

    /// Whether a loan is open, as far as this node knows.
    pub fn is_loan_open(&self, loan: &LoanId) -> bool {
        self.ledger().loans().any(|one| one.loan_id == *loan)
    }

    /// Converts a request to record a loan or to adopt workers into a ledger command.
    pub(super) fn loan_command(&self, action: &LoanAction) -> Result<Command, (ErrorCode, String)> {
        match action {
            LoanAction::Record(LoanRecord::Lend(loan)) => Ok(Command::Lend(loan.clone())),
            LoanAction::Record(LoanRecord::End { loan_id, reason }) => {
                Ok(Command::End { loan_id: loan_id.clone(), reason: reason.clone() })
            }
            LoanAction::Adopt { master, workers } => {
                let gone = |owner: &ServerId| *owner != self.own.server_id && !self.view.is_alive(owner);
                let workers: Vec<&Orphan> = workers.iter().filter(|orphan| gone(&orphan.owner)).collect();
                if workers.is_empty() {
                    let detail = "WORKERS: cannot take over these workers, because their masters are still ALIVE";
                    return Err((ErrorCode::WrongState, detail.to_owned()));
                }
                Ok(Command::Adopt {
                    workers: assign_orphans(&workers, master, self.ledger(), &self.view, &self.own.server_id),
                })
            }
            LoanAction::Renew { .. } | LoanAction::Recall { .. } => {
                Err((ErrorCode::BadField, "ACTION: expected RECORD or ADOPT in a request to the group".to_owned()))
            }
        }
    }

    /// Answers a request to record a loan or to adopt workers, once its entry is committed.
    pub(super) fn loan_done(&mut self, reply: Reply, action: &LoanAction, index: u64) {
        let word = if matches!(action, LoanAction::Adopt { .. }) { "ADOPT" } else { "RECORD" };
        let done = LoanDone { action: word.to_owned(), index: Some(index), renewed: Vec::new() };
        self.answer(reply, Body::LoanDone(Box::new(done)));
    }
}

const _: () = assert!(REQUEST_TIMEOUT.as_secs() == 5, "the documentation of `ask` says so");

/// Chooses an owner for each orphan: the ALIVE member with the most waiting jobs per worker or, if no jobs are waiting,
/// the one with the fewest workers. Each assignment is taken into account for the next. The orphans do not count as
/// workers of their current `host`.
fn assign_orphans(
    orphans: &[&Orphan],
    host: &ServerId,
    ledger: &Ledger,
    view: &RegistryView,
    own_id: &ServerId,
) -> Vec<Adoption> {
    // Waiting jobs, workers and id of each member.
    let mut masters: Vec<(u64, u64, &ServerId)> = ledger
        .members()
        .filter_map(|(_, member)| {
            let (pending, workers) = if member.server_id == *own_id {
                view.own_load
            } else {
                view.masters.iter().find(|it| it.server_id == member.server_id && it.alive)?.load
            };
            let orphans = if member.server_id == *host { orphans.len() as u64 } else { 0 };
            Some((pending, workers.saturating_sub(orphans), &member.server_id))
        })
        .collect();
    masters.sort_by_key(|(.., id)| *id);
    masters.dedup_by_key(|(.., id)| *id);
    let mut adoptions = Vec::new();
    for orphan in orphans {
        // Ties go to the smallest id.
        let candidates = masters.iter_mut().filter(|(.., id)| **id != orphan.owner);
        let product = |pending: u64, workers: u64| (u128::from(pending) + 1) * (u128::from(workers) + 1);
        let best = candidates.reduce(|best, it| if product(it.0, best.1) > product(best.0, it.1) { it } else { best });
        let Some((_, workers, owner)) = best else { continue };
        *workers += 1;
        adoptions.push(Adoption {
            worker: orphan.worker.clone(),
            from: orphan.owner.clone(),
            owner: (*owner).clone(),
            generation: ledger.adoption(&orphan.worker).map_or(0, |it| it.generation) + 1,
        });
    }
    adoptions
}

#[cfg(test)]
mod tests {
    use mutirao_state_machine::masters::MasterView;
    use mutirao_wire::{GroupId, GroupPresence, LedgerEntry, LedgerItem, NewMember};

    use super::*;

    fn server(nth: u64) -> ServerId {
        ServerId::new(format!("master-{nth}")).unwrap()
    }

    fn ledger(members: u64) -> Ledger {
        let mut ledger = Ledger::default();
        let group_id = GroupId::new("aaaaaaaa").unwrap();
        for nth in 1..=members {
            let member = NewMember {
                server_id: server(nth),
                state_id: GroupId::new(format!("0000000{nth}")).unwrap(),
                name: format!("m{nth}"),
                address: format!("10.0.0.{nth}:9101").parse().unwrap(),
            };
            let command = match nth {
                1 => Command::Found { group_id: group_id.clone(), group: "default".to_owned(), member },
                _ => Command::Admit(member),
            };
            ledger.apply(&LedgerEntry { index: nth, term: 1, what: LedgerItem::Command(Box::new(command)) });
        }
        ledger
    }

    fn master_view(nth: u64, alive: bool, load: (u64, u64)) -> MasterView {
        MasterView {
            implementation: mutirao_state_machine::masters::Implementation::Native,
            server_id: server(nth),
            name: format!("m{nth}"),
            address: format!("10.0.0.{nth}:9101").parse().unwrap(),
            link: None,
            alive,
            has_left: false,
            group: "default".to_owned(),
            presence: GroupPresence::default(),
            load,
        }
    }

    fn orphans(count: u64, owner: u64) -> Vec<Orphan> {
        let worker = |nth| ServerId::new(format!("worker-{nth}")).unwrap();
        (0..count).map(|nth| Orphan { worker: worker(nth), owner: server(owner), generation: 0 }).collect()
    }

    fn adoption_counts(view: &RegistryView, members: u64, orphans: &[Orphan]) -> Vec<u64> {
        let orphans: Vec<&Orphan> = orphans.iter().collect();
        let adoptions = assign_orphans(&orphans, &server(9), &ledger(members), view, &server(1));
        (1..=members).map(|nth| adoptions.iter().filter(|it| it.owner == server(nth)).count() as u64).collect()
    }

    #[test]
    fn orphans_go_to_the_longest_queue_per_worker_or_else_to_the_fewest_workers() {
        let masters = vec![master_view(2, true, (0, 4)), master_view(3, true, (0, 1)), master_view(4, false, (0, 0))];
        let view = RegistryView { masters, own_load: (0, 1), ..RegistryView::default() };
        assert_eq!(
            adoption_counts(&view, 4, &orphans(2, 4)),
            [1, 0, 1, 0],
            "neither the missing master nor the one with many workers"
        );
        assert_eq!(
            adoption_counts(&view, 4, &orphans(8, 4)),
            [4, 1, 3, 0],
            "assignments count at once: five, five and four workers"
        );
        let masters = vec![master_view(2, true, (200, 4)), master_view(3, true, (3, 1))];
        let view = RegistryView { masters, own_load: (0, 0), ..RegistryView::default() };
        assert_eq!(adoption_counts(&view, 4, &orphans(3, 4)), [0, 3, 0, 0]);
    }

    #[test]
    fn orphans_do_not_count_as_workers_of_their_host() {
        let view =
            RegistryView { masters: vec![master_view(2, true, (0, 4))], own_load: (0, 0), ..RegistryView::default() };
        let orphans = orphans(4, 3);
        let orphans: Vec<&Orphan> = orphans.iter().collect();
        let adoptions = assign_orphans(&orphans, &server(2), &ledger(3), &view, &server(1));
        assert_eq!(adoptions.iter().filter(|it| it.owner == server(1)).count(), 2, "two stay");
    }

    #[test]
    fn only_a_live_master_other_than_the_owner_adopts() {
        let view =
            RegistryView { masters: vec![master_view(2, false, (0, 0))], own_load: (0, 0), ..RegistryView::default() };
        let orphans = orphans(1, 1);
        assert_eq!(adoption_counts(&view, 2, &orphans), [0, 0], "this node is the owner, and the other is gone");
    }
}
