//! Checks that the examples in docs/protocol/agreement.md and docs/protocol/loans.md match what a node reads and
//! writes, byte for byte.

use super::*;

const AGREEMENT: &str = include_str!("../../../../../docs/protocol/agreement.md");
const LOANS: &str = include_str!("../../../../../docs/protocol/loans.md");

/// The lines of the page's code blocks whose info string is `fence`.
fn examples(page: &'static str, fence: &str) -> Vec<&'static str> {
    let fence = format!("\n```{fence}\n");
    let blocks = page.split(fence.as_str()).skip(1);
    blocks.flat_map(|block| block.split_once("\n```").expect("a block ends").0.lines()).collect()
}

/// Names a message by its variant and sub-kind.
fn kind(body: &Body) -> String {
    let word = |debug: String| debug.split([' ', '(', '{']).next().unwrap_or_default().to_owned();
    let kind = match body {
        Body::Elect(elect) => word(format!("{:?}", elect.kind)),
        Body::Agree(agree) => word(format!("{:?}", agree.kind)),
        Body::AgreeAnswer(answer) => word(format!("{:?}", answer.kind)),
        Body::Proof(proof) => word(format!("{proof:?}")),
        Body::Members(action) => word(format!("{action:?}")),
        Body::LoanAnswer(answer) => word(format!("{answer:?}")),
        Body::Move(order) => word(format!("{:?}", order.kind)),
        Body::ReleaseAnswer(answer) => answer.completed.to_string(),
        Body::LoanAction(action) => word(format!("{action:?}")),
        Body::LoanDone(done) => done.action.clone(),
        Body::Lease(request) => word(format!("{:?}", request.action)),
        _ => String::new(),
    };
    format!("{} {kind}", word(format!("{body:?}")))
}

#[test]
fn the_consensus_examples_in_the_manual_match_the_codec() {
    let mut kinds = std::collections::BTreeSet::new();
    for example in examples(AGREEMENT, "json") {
        let message = decode(example.as_bytes()).unwrap_or_else(|error| panic!("{example}: {error:?}"));
        assert_eq!(line(&message), example);
        kinds.insert(kind(&message.body));
    }
    // Check the messages that have only one form first. That must leave 2 kinds of Elect, 3 each of Agree and its
    // answer, 4 of Proof, 6 of Members and 4 of Lease.
    let questions = ["ElectQuestion ", "LedgerQuestion ", "MembersQuestion ", "LeaseQuestion ", "Settings "];
    let answers = [
        "ElectAnswer ",
        "ElectVote ",
        "LedgerAnswer ",
        "MembersAnswer ",
        "Admission ",
        "MembersDone ",
        "SettingsAnswer ",
    ];
    for kind in questions.iter().chain(&answers).chain(&["LeasesAnswer ", "LeaseAnswer ", "Error "]) {
        assert!(kinds.remove(*kind), "no example of {kind}");
    }
    assert_eq!(kinds.len(), 2 + 3 + 3 + 4 + 6 + 4, "an example of each kind: {kinds:?}");
}

#[test]
fn the_loan_examples_in_the_manual_match_the_codec() {
    let mut kinds = std::collections::BTreeSet::new();
    for example in examples(LOANS, "json") {
        let message = decode(example.as_bytes()).unwrap_or_else(|error| panic!("{example}: {error:?}"));
        assert_eq!(line(&message), example);
        kinds.insert(kind(&message.body));
    }
    let native = [
        "LoanRequest ",
        "LoanAnswer Accepted",
        "LoanAnswer Rejected",
        "Move Redirect",
        "Move Return",
        "WorkerAlive ",
        "WorkerWelcome ",
        "Register ",
        "Returned ",
        "Release ",
        "ReleaseAnswer false",
        "ReleaseAnswer true",
        "Loans ",
        "LoansAnswer ",
        "Totals ",
        "TotalsAnswer ",
        "LoanAction Renew",
        "LoanAction Recall",
        "LoanAction Record",
        "LoanAction Adopt",
        "LoanDone RENEW",
        "LoanDone RECALL",
        "LoanDone ADOPT",
    ];
    assert_eq!(kinds, native.map(str::to_owned).into());

    let mut kinds = std::collections::BTreeMap::new();
    for example in examples(LOANS, "json foreign") {
        let message = decode(example.as_bytes()).unwrap_or_else(|error| panic!("{example}: {error:?}"));
        let forms: &mut Vec<bool> = kinds.entry(kind(&message.body)).or_default();
        forms.push(example.contains("\"type\""));
    }
    // A message that exists in both generations of the classroom protocol must have an example for each.
    for both in ["LoanRequest ", "LoanAnswer Accepted", "LoanAnswer Rejected", "Move Redirect", "Move Return"] {
        assert_eq!(kinds.remove(both), Some(vec![true, false]), "{both}");
    }
    let left: Vec<&str> = kinds.keys().map(String::as_str).collect();
    assert_eq!(left, ["Register ", "Returned ", "StatusAck ", "WorkerAlive "]);
}

#[test]
fn the_manual_names_every_task() {
    let (_, rest) = include_str!("../../../../../protocol.md").split_once("\n## All messages\n").unwrap();
    let (table, _) = rest.split_once("\n## ").unwrap();
    for task in crate::message::TASKS {
        assert!(table.contains(&format!("`{}`", task.name)), "{} is not among the messages", task.name);
    }
}
