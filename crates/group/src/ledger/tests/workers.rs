//! Tests of adoptions and loans in the ledger.

use mutirao_wire::{Adoption, Epoch, LentWorker, LoanId, MAX_ADOPTED};

use super::*;

fn server(nth: u64) -> ServerId {
    member(nth, 1).server_id
}

fn worker(nth: u64) -> ServerId {
    ServerId::new(format!("worker-{nth}")).unwrap()
}

pub(super) fn adoption(nth: u64, from: u64, owner: u64, generation: u64) -> Adoption {
    Adoption { worker: worker(nth), from: server(from), owner: server(owner), generation }
}

fn adopt(adoptions: &[Adoption]) -> Command {
    Command::Adopt { workers: adoptions.to_vec() }
}

pub(super) fn loan(nth: u64, owner: u64, borrower: u64, generation: u64) -> LentWorker {
    LentWorker {
        loan_id: LoanId::new(format!("server-{owner}-{nth}")).unwrap(),
        worker: worker(nth),
        owner: server(owner),
        borrower: server(borrower),
        epoch: Epoch { generation, counter: nth },
        lease: Duration::from_secs(30),
    }
}

pub(super) fn end(loan: &LentWorker) -> Command {
    Command::End { loan_id: loan.loan_id.clone(), reason: "home again".to_owned() }
}

fn three_members() -> TestLedger {
    let mut log = TestLedger::founded();
    log.apply(Command::Admit(member(2, 2)));
    log.apply(Command::Admit(member(3, 3)));
    log
}

fn why(applied: ApplyResult) -> String {
    match applied {
        ApplyResult::Refused(LedgerRefusal::Contradicts(why) | LedgerRefusal::Full(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_an_adoption_advances_the_generation_and_each_by_one() {
    let mut log = three_members();
    let first = adoption(7, 1, 2, 1);
    assert_eq!(log.apply(adopt(std::slice::from_ref(&first))), ApplyResult::Adopted(vec![first.clone()]));
    assert_eq!(log.ledger.adoption(&worker(7)), Some(&first));
    assert_eq!(why(log.apply(adopt(std::slice::from_ref(&first)))), "`FROM`: the worker worker-7 belongs to server-2");
    assert_eq!(
        why(log.apply(adopt(&[adoption(7, 2, 3, 1)]))),
        "`GENERATION`: expected 2 for the worker worker-7; the request and the group disagree on how often its \
         owner has changed"
    );
    assert_eq!(
        why(log.apply(adopt(&[adoption(7, 2, 3, 3)]))),
        "`GENERATION`: expected 2 for the worker worker-7; the request and the group disagree on how often its \
         owner has changed"
    );
    assert_eq!(
        why(log.apply(adopt(&[adoption(8, 1, 2, 2)]))),
        "`GENERATION`: expected 1 for the worker worker-8, which nobody has adopted"
    );
    let second = adoption(7, 2, 3, 2);
    assert_eq!(
        log.apply(adopt(std::slice::from_ref(&second))),
        ApplyResult::Adopted(vec![second.clone()]),
        "the next owner is gone, too"
    );
    assert_eq!(log.ledger.adoption(&worker(7)), Some(&second));
}

#[test]
fn only_members_adopt_and_only_the_workers_of_members_are_adopted() {
    let mut log = three_members();
    assert_eq!(
        why(log.apply(adopt(&[adoption(1, 1, 9, 1)]))),
        "`OWNER`: server-9 is not a member of the group, so it cannot take over workers"
    );
    assert_eq!(
        why(log.apply(adopt(&[adoption(1, 9, 1, 1)]))),
        "`FROM`: server-9 is not a member of the group, so its workers cannot be adopted"
    );
    assert_eq!(why(log.apply(adopt(&[adoption(1, 2, 2, 1)]))), "`OWNER`: server-2 owns the worker worker-1 already");
    assert_eq!(why(log.apply(adopt(&[]))), "`WORKERS`: expected at least one worker");
    let many: Vec<Adoption> = (0..=MAX_ADOPTED as u64).map(|nth| adoption(nth, 1, 2, 1)).collect();
    assert_eq!(why(log.apply(adopt(&many))), format!("`WORKERS`: expected at most {MAX_ADOPTED}"));
}

#[test]
fn a_batch_of_adoptions_skips_the_invalid_ones() {
    let mut log = three_members();
    let good = adoption(1, 1, 2, 1);
    let bad = adoption(2, 9, 2, 1);
    assert_eq!(log.apply(adopt(&[bad, good.clone()])), ApplyResult::Adopted(vec![good]));
}

#[test]
fn a_replaced_owner_can_no_longer_lend() {
    let mut log = three_members();
    let lent = loan(7, 1, 3, 0);
    assert_eq!(log.apply(Command::Lend(lent.clone())), ApplyResult::Done);
    assert_eq!(log.ledger.loans().count(), 1);
    log.apply(adopt(&[adoption(7, 1, 2, 1)]));
    assert_eq!(log.ledger.loans().count(), 0, "with its owner the loan is over");
    assert_eq!(
        why(log.apply(Command::Lend(lent))),
        "`EPOCH`: the worker worker-7 belongs to server-2, in generation 1; this loan names another owner or \
         generation, so it may be out of date"
    );
    assert_eq!(log.apply(Command::Lend(loan(7, 2, 3, 1))), ApplyResult::Done);
    assert_eq!(log.apply(end(&loan(7, 2, 3, 1))), ApplyResult::Done);
    assert_eq!(log.apply(end(&loan(7, 2, 3, 1))), ApplyResult::Done, "an end may be written twice");
    assert_eq!(log.ledger.loans().count(), 0);
}

#[test]
fn a_worker_has_one_loan_and_loan_ids_are_unique() {
    let mut log = three_members();
    let first = loan(7, 1, 3, 0);
    assert_eq!(log.apply(Command::Lend(first.clone())), ApplyResult::Done);
    assert_eq!(log.apply(Command::Lend(first.clone())), ApplyResult::Done, "said twice, it is the same");
    let other = LentWorker { borrower: server(2), ..first.clone() };
    assert_eq!(why(log.apply(Command::Lend(other))), "`LOAN_ID`: server-1-7 is already used by another loan");
    let next = LentWorker { loan_id: LoanId::new("server-1-8").unwrap(), borrower: server(2), ..first };
    assert_eq!(log.apply(Command::Lend(next.clone())), ApplyResult::Done);
    assert_eq!(log.ledger.loans().collect::<Vec<_>>(), [&next], "the next loan of a worker ends the one before");
    assert_eq!(
        why(log.apply(Command::Lend(loan(1, 9, 1, 0)))),
        "`OWNER`: the lending master server-9 is not a member of the group"
    );
    assert_eq!(why(log.apply(Command::Lend(loan(1, 1, 1, 0)))), "`BORROWER`: expected a master other than the owner");
}

#[test]
fn a_loan_recorded_after_its_end_is_ignored() {
    let mut log = three_members();
    let late = loan(7, 1, 3, 0);
    assert_eq!(log.apply(end(&late)), ApplyResult::Done, "an end may come first");
    assert_eq!(why(log.apply(Command::Lend(late.clone()))), "`LOAN_ID`: server-1-7 has already ended");
    assert_eq!(log.ledger.loans().count(), 0);
    // A later loan of the same worker has a new id, so it is accepted.
    let next = LentWorker { loan_id: LoanId::new("server-1-8").unwrap(), ..late.clone() };
    assert_eq!(log.apply(Command::Lend(next.clone())), ApplyResult::Done);
    log.apply(end(&next));
    assert_eq!(why(log.apply(Command::Lend(next))), "`LOAN_ID`: server-1-8 has already ended");
    // The ended loan is still remembered in a snapshot, and after 1,023 more loans have ended.
    let copy = Ledger::restored(&log.ledger.text()).unwrap();
    assert_eq!(copy, log.ledger);
    for nth in 0..1_023 {
        log.apply(end(&loan(1_000 + nth, 1, 3, 0)));
    }
    assert_eq!(
        why(log.apply(Command::Lend(LentWorker { loan_id: LoanId::new("server-1-8").unwrap(), ..late.clone() }))),
        "`LOAN_ID`: server-1-8 has already ended"
    );
    log.ledger.check_invariants().unwrap();
}

#[test]
fn a_loan_committed_without_confirmation_can_be_recorded_again_with_a_later_epoch() {
    let mut log = three_members();
    let first = loan(7, 1, 3, 0);
    log.apply(Command::Lend(first.clone()));
    let recalled = LentWorker { epoch: Epoch { generation: 0, counter: 8 }, ..first.clone() };
    assert_eq!(log.apply(Command::Lend(recalled.clone())), ApplyResult::Done);
    assert_eq!(log.apply(Command::Lend(first)), ApplyResult::Done, "said late, it is the same");
    assert_eq!(log.ledger.loans().collect::<Vec<_>>(), [&recalled], "and the later order counts");
}

#[test]
fn removing_a_member_ends_its_loans_but_keeps_its_adoptions() {
    let mut log = three_members();
    log.apply(Command::Lend(loan(7, 2, 3, 0)));
    log.apply(Command::Lend(loan(8, 1, 3, 0)));
    log.apply(adopt(&[adoption(9, 1, 2, 1)]));
    log.apply(Command::Remove { raft_id: RaftId(2), reason: "silent".into() });
    assert_eq!(log.ledger.loans().map(|loan| loan.owner.clone()).collect::<Vec<_>>(), [server(1)]);
    let again = adoption(9, 2, 3, 2);
    assert_eq!(
        log.apply(adopt(std::slice::from_ref(&again))),
        ApplyResult::Adopted(vec![again]),
        "its own by the ledger's word"
    );
}

#[test]
fn adoptions_and_loans_have_readable_descriptions() {
    let mut log = three_members();
    let mut description_of = |command| {
        let entry = log.entry(command);
        log.ledger.apply(&entry);
        describe(&entry, &log.ledger)
    };
    assert_eq!(
        description_of(adopt(&[adoption(7, 1, 2, 1)])),
        "`lab-2` adopts the worker worker-7 of `lab-1`, generation 1"
    );
    assert_eq!(
        description_of(adopt(&[adoption(8, 1, 2, 1), adoption(9, 1, 2, 1)])),
        "`lab-2` adopts the worker worker-8 of `lab-1`, generation 1; and 1 more"
    );
    assert_eq!(
        description_of(Command::Lend(loan(7, 2, 3, 1))),
        "`lab-2` lends the worker worker-7 to `lab-3` for 30 s, epoch 1.7"
    );
    assert_eq!(description_of(end(&loan(7, 2, 3, 1))), "loan server-2-7 has ended: home again");
}
