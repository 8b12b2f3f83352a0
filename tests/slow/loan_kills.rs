//! Tests crashes during a loan: each party is killed with SIGKILL at each stage, or suspended for longer than the
//! lease. No accepted job may be lost, every loan must end, and the worker must return to the lender. The table in
//! docs/contributing/testing.md lists every combination.

use std::fs;

use serde_json::json;

use crate::support::lending::{LoanFixture, LoanParty, LoanStage, ShortTimeouts};
use crate::support::wait::wait_until;

/// Runs one cell of the table: pauses the loan at a stage, kills a party, lets the others react, restarts it, and
/// checks the final state.
fn kill_at_stage(step: LoanStage, victim: LoanParty, first: BeforeRestart) {
    let expiry = match (step, victim, &first) {
        (LoanStage::Renewing, LoanParty::Worker, _) => ShortTimeouts::Everything,
        (LoanStage::Renewing, ..) => ShortTimeouts::Lease,
        (_, LoanParty::Worker, _) => ShortTimeouts::Guest,
        (_, _, BeforeRestart::Restart) => ShortTimeouts::Nothing,
        _ => ShortTimeouts::Everything,
    };
    let mut lab = LoanFixture::start(expiry);
    lab.reach(step);
    lab.party(victim).kill();
    for party in [LoanParty::Borrower, LoanParty::Owner, LoanParty::Worker] {
        lab.party(party).resume();
    }
    lab.check_invariants();
    match first {
        BeforeRestart::Restart => {}
        BeforeRestart::Home => lab.wait_home(),
        BeforeRestart::Done => {
            lab.open_all();
            lab.wait_borrower_done();
        }
    }
    lab.party(victim).start();
    lab.settle();
}

/// The event to wait for before the victim is restarted.
enum BeforeRestart {
    /// Restart immediately, before any node marks the victim as TIMEOUT.
    Restart,
    /// With the borrower dead, wait until the worker is at home and its owner knows that.
    Home,
    /// With another party dead, wait until the borrower's jobs are done and it has no open loan.
    Done,
}

macro_rules! cells {
    ($($name:ident: $step:ident, $party:ident, $first:ident;)*) => {
        $(
            #[test]
            fn $name() {
                kill_at_stage(LoanStage::$step, LoanParty::$party, BeforeRestart::$first);
            }
        )*

        const CELLS: &[(&str, LoanStage, LoanParty)] = &[$((stringify!($name), LoanStage::$step, LoanParty::$party)),*];
    };
}

cells! {
    asked_and_the_borrower_dies: Asked, Borrower, Home;
    asked_and_the_lender_dies: Asked, Owner, Done;
    asked_and_the_worker_dies: Asked, Worker, Restart;
    agreed_and_the_borrower_dies: Agreed, Borrower, Home;
    agreed_and_the_lender_dies: Agreed, Owner, Restart;
    agreed_and_the_worker_dies: Agreed, Worker, Done;
    redirected_and_the_borrower_dies: Redirected, Borrower, Home;
    redirected_and_the_lender_dies: Redirected, Owner, Done;
    redirected_and_the_worker_dies: Redirected, Worker, Restart;
    working_and_the_borrower_dies: Working, Borrower, Home;
    working_and_the_lender_dies: Working, Owner, Done;
    working_and_the_worker_dies: Working, Worker, Done;
    renewing_and_the_borrower_dies: Renewing, Borrower, Restart;
    renewing_and_the_lender_dies: Renewing, Owner, Restart;
    renewing_and_the_worker_dies: Renewing, Worker, Restart;
    leaving_and_the_borrower_dies: Leaving, Borrower, Restart;
    leaving_and_the_lender_dies: Leaving, Owner, Done;
    leaving_and_the_worker_dies: Leaving, Worker, Done;
    recalled_and_the_borrower_dies: Recalled, Borrower, Home;
    recalled_and_the_lender_dies: Recalled, Owner, Restart;
    recalled_and_the_worker_dies: Recalled, Worker, Restart;
    home_and_the_borrower_dies: Home, Borrower, Home;
    home_and_the_lender_dies: Home, Owner, Done;
    home_and_the_worker_dies: Home, Worker, Done;
}

#[test]
fn a_borrower_that_is_suspended_beyond_the_lease_uses_nobody_after_it() {
    let mut lab = LoanFixture::start(ShortTimeouts::Everything);
    lab.reach(LoanStage::Working);
    lab.borrower.suspend();
    lab.wait_home();
    // Back at home the worker takes jobs again, unaffected by the old loan.
    lab.run_lender_job();
    let before = lab.runs("w").len();
    lab.borrower.resume();
    lab.settle();
    let runs = lab.runs("w");
    let job = lab.borrowed_worker_job();
    let late: Vec<&String> = runs[before..].iter().filter(|run| run.ends_with(job)).collect();
    // The borrower's queue is still long, so it may ask again and get the same worker on a new loan.
    let loans = lab.borrower.logged(&["WORKER_BORROWED"]);
    assert!(late.is_empty() || loans == 2, "its lease was over: {late:?}, {loans} loans");
    let done_here = lab.runs("b1").contains(&format!("end {job}"));
    assert!(done_here || loans == 2, "what it could not end was done again here");
}

#[test]
fn an_owner_that_is_suspended_beyond_the_lease_has_its_worker_back() {
    let mut lab = LoanFixture::start(ShortTimeouts::Everything);
    lab.reach(LoanStage::Working);
    lab.owner.suspend();
    // The lease expires without renewal. The job that was running is done by another worker, or later.
    lab.borrower.wait_logged(1, &["LOAN_ENDED", "the lease expired"]);
    lab.open_all();
    lab.wait_borrower_done();
    lab.owner.resume();
    lab.settle();
}

#[test]
fn an_owner_that_was_killed_knows_from_the_ledger_whom_it_had_lent() {
    let mut lab =
        LoanFixture::start_at([const { None }; 3], ShortTimeouts::Nothing, &["--lease", "20", "--grace", "10"]);
    lab.reach(LoanStage::Working);
    lab.owner.kill();
    lab.owner.start();
    // The worker finishes its job at the borrower before it returns, and that job is blocked at its gate.
    wait_until("the loan of before to be shown", || {
        let loans = lab.owner.live_loans();
        let [loan] = &loans[..] else { return false };
        assert_eq!((&loan["STATUS"], &loan["DIRECTION"]), (&json!("RETURNING"), &json!("OUT")), "{loan}");
        assert!(loan["REASON"].as_str().is_some_and(|reason| reason.contains("restarted")), "{loan}");
        true
    });
    let answer = lab.owner.ask(&json!({"TASK": "LOANS"}));
    assert_eq!((&answer["LOCAL"], &answer["LENT"]), (&json!(0), &json!(1)), "{answer}");
    lab.open_all();
    lab.settle();
}

#[test]
fn a_borrower_that_was_killed_knows_from_the_ledger_what_was_agreed_on() {
    let mut lab = LoanFixture::start_at([const { None }; 3], ShortTimeouts::Nothing, &["--lease", "20"]);
    lab.reach(LoanStage::Working);
    lab.borrower.kill();
    lab.borrower.start();
    wait_until("the guest to be known again, as agreed on", || {
        let loans = lab.borrower.live_loans();
        loans.iter().any(|loan| loan["DIRECTION"] == "IN" && loan["STATUS"] == "ACTIVE" && loan["AGREED"] == true)
    });
    lab.open_all();
    lab.settle();
}

#[test]
fn the_testing_page_lists_every_kill_test() {
    let page =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/contributing/testing.md")).expect("the page");
    let rows: Vec<Vec<&str>> = (page.lines().skip_while(|line| !line.starts_with("| step of the loan |")))
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect();
    assert_eq!(rows[0][1..], ["the borrower dies", "the lender dies", "the worker dies"]);
    let steps = [
        LoanStage::Asked,
        LoanStage::Agreed,
        LoanStage::Redirected,
        LoanStage::Working,
        LoanStage::Renewing,
        LoanStage::Leaving,
        LoanStage::Recalled,
        LoanStage::Home,
    ];
    assert_eq!(rows.len(), 2 + steps.len(), "a head, a rule, and a row for each step");
    assert_eq!(CELLS.len(), 3 * steps.len());
    for (row, step) in rows[2..].iter().zip(steps) {
        for (text, party) in row[1..].iter().zip([LoanParty::Borrower, LoanParty::Owner, LoanParty::Worker]) {
            let cell = CELLS.iter().find(|(_, at, who)| (*at, *who) == (step, party)).expect("every cell is a test");
            assert!(text.contains(&format!("`{}`", cell.0)), "{step:?}, {party:?}: {text}");
        }
    }
}
