//! A pure function that decides whether to grant a loan request, and which workers to lend.

use std::time::Duration;

use mutirao_wire::{LoanRequest, MAX_WORKERS_NEEDED, ServiceName};

use super::fairness::{CompetingBorrower, fair_share};
use crate::whole::context::{format_seconds, format_workers};
use crate::whole::{Lend, LendCandidate, LoanConfig, THIRD_PARTY_SERVICE};

/// The inputs to the decision, besides the request and the workers.
#[derive(Clone, Debug)]
pub(super) struct DecisionInputs<'a> {
    pub(super) config: &'a LoanConfig,
    /// The borrower's name, for display.
    pub(super) borrower: &'a str,
    /// Whether the request comes from this master itself.
    pub(super) is_self: bool,
    /// Whether the borrower belongs to the same consensus group.
    pub(super) member: bool,
    /// Whether the borrower's address is known.
    pub(super) reachable: bool,
    /// Whether this master is saturated.
    pub(super) saturated: bool,
    /// The borrowed workers that this master is itself using or expecting.
    pub(super) borrowed: BorrowedCounts,
    /// How many of this master's workers the borrower already has.
    pub(super) already_lent: usize,
    /// The other borrowers waiting for workers.
    pub(super) competitors: Vec<CompetingBorrower>,
    /// The time left in the borrower's cooldown.
    pub(super) cooldown_left: Option<Duration>,
    /// How many more loans this master can begin before its loan tables are full or it runs out of epochs (version
    /// numbers for move commands).
    pub(super) loan_capacity: usize,
    /// The explanation to give if `loan_capacity` is 0.
    pub(super) full_reason: &'a str,
}

/// The numbers of borrowed workers that this master is using or expecting. It does not lend while there are any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BorrowedCounts {
    /// The number of borrowed workers that are connected.
    pub(crate) here: usize,
    /// The number of promised workers that have not arrived.
    pub(crate) promised: usize,
}

impl BorrowedCounts {
    /// The reason for refusing to lend, or `None` if this master is not borrowing.
    pub(crate) fn refusal_reason(self) -> Option<String> {
        let BorrowedCounts { here, promised } = self;
        match (here, promised) {
            (0, 0) => None,
            (here, 0) => Some(format!("this master is itself borrowing {}", format_workers(here))),
            (0, promised) => Some(format!("this master is itself waiting to borrow {}", format_workers(promised))),
            (here, promised) => {
                let here = format_workers(here);
                Some(format!("this master is itself borrowing {here} and expects {promised} more"))
            }
        }
    }
}

/// Why a master lends no worker. It is displayed as the course protocol's refusal code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LendRefusal {
    #[error("refused")]
    Refused,
    #[error("high_load")]
    HighLoad,
    #[error("no_workers_available")]
    NoWorkers,
    #[error("min_home_workers")]
    MinHomeWorkers,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LendDecision {
    /// Lend the `chosen` workers.
    Lend {
        chosen: Vec<LendCandidate>,
        /// A one-sentence explanation, including the counts behind the decision.
        why: String,
    },
    /// Refuse the request.
    Refuse {
        /// The reason code defined by the course protocol.
        reason: LendRefusal,
        /// Whether a setting caused the refusal, in which case it starts a cooldown.
        policy: bool,
        /// A one-sentence explanation, including the counts behind the decision.
        why: String,
    },
}

/// Decides on a loan request. `candidates` are this master's connected workers that are not already lent.
pub(super) fn decide(
    inputs: &DecisionInputs<'_>,
    request: &LoanRequest,
    candidates: Vec<LendCandidate>,
) -> LendDecision {
    let DecisionInputs { config, borrower, .. } = inputs;
    let refuse = |reason, policy, why| LendDecision::Refuse { reason, policy, why };
    if inputs.is_self {
        return refuse(LendRefusal::Refused, false, "the request comes from this master itself".to_owned());
    }
    match config.lend {
        Lend::Nobody => {
            return refuse(LendRefusal::Refused, true, "this master lends no workers (lend=nobody)".to_owned());
        }
        Lend::Group if !inputs.member => {
            let why =
                format!("this master lends to members of its own group only, and {borrower} is not one (lend=group)");
            return refuse(LendRefusal::Refused, true, why);
        }
        _ => {}
    }
    if let Some(rest) = inputs.cooldown_left {
        let why = format!("{borrower} must wait {} before borrowing again", format_seconds(rest));
        return refuse(LendRefusal::Refused, false, why);
    }
    if !inputs.reachable {
        let why = format!("{borrower} gave no address for workers to connect to, and this master knows none");
        return refuse(LendRefusal::Refused, false, why);
    }
    if inputs.saturated {
        return refuse(LendRefusal::HighLoad, false, "this master is overloaded".to_owned());
    }
    if let Some(why) = inputs.borrowed.refusal_reason() {
        return refuse(LendRefusal::HighLoad, false, why);
    }
    let cap_text = config.cap.map_or("none".to_owned(), |cap| cap.to_string());
    let cap = config.cap.map_or(usize::MAX, |cap| cap as usize).saturating_sub(inputs.already_lent);
    if cap == 0 {
        let why = format!(
            "{borrower} already has {} from this master, whose limit per borrower is cap={cap_text}",
            format_workers(inputs.already_lent)
        );
        return refuse(LendRefusal::Refused, true, why);
    }
    let here = candidates.len();
    let healthy = count_healthy(&candidates);
    let services = needed_services(request);
    let idle = candidates.iter().filter(|one| is_healthy(one) && one.idle).count();
    let mut lendable: Vec<LendCandidate> =
        candidates.into_iter().filter(|one| why_unlendable(one, &services).is_none()).collect();
    let figures = format!("{idle} of {} here idle, keep={}", format_workers(here), config.keep);
    if lendable.is_empty() && idle > 0 {
        let wanted: Vec<&str> = services.iter().map(ServiceName::as_str).take(8).collect();
        let why = format!("no idle worker offers {} ({figures})", wanted.join(", "));
        return refuse(LendRefusal::NoWorkers, false, why);
    }
    if lendable.is_empty() {
        return refuse(LendRefusal::NoWorkers, false, format!("no worker is idle ({figures})"));
    }
    let spare = healthy.saturating_sub(config.keep as usize);
    if spare == 0 {
        let why = format!("the idle workers are reserved for this master ({figures})");
        return refuse(LendRefusal::NoWorkers, false, why);
    }
    if inputs.loan_capacity == 0 {
        return refuse(LendRefusal::Refused, false, inputs.full_reason.to_owned());
    }
    // Prefer native workers, because they honour leases and return by themselves.
    lendable.sort_by(|a, b| b.native.cmp(&a.native).then_with(|| a.worker.cmp(&b.worker)));
    let needed = request.needed.clamp(1, MAX_WORKERS_NEEDED) as usize;
    let serves = |competitor: &&CompetingBorrower| {
        lendable.iter().any(|one| why_unlendable(one, &competitor.services).is_none())
    };
    let competitors: Vec<CompetingBorrower> = inputs.competitors.iter().filter(serves).cloned().collect();
    let share = fair_share(inputs.already_lent, needed.min(cap), &competitors, lendable.len().min(spare));
    if share == 0 {
        let others =
            if competitors.len() == 1 { "another waiting master that has" } else { "other waiting masters that have" };
        let why = format!("the free workers are reserved for {others} borrowed no more than the requester ({figures})");
        return refuse(LendRefusal::NoWorkers, false, why);
    }
    lendable.truncate(share.min(inputs.loan_capacity));
    let had = inputs.already_lent;
    let why = format!("{needed} wanted, {} given ({figures}, cap={cap_text}, {had} lent to it before)", lendable.len());
    LendDecision::Lend { chosen: lendable, why }
}

/// The services that a request needs. A worker must offer at least one, unless the list is empty. Third-party masters
/// and workers only support `query`.
pub(super) fn needed_services(request: &LoanRequest) -> Vec<ServiceName> {
    match &request.native {
        Some(native) => native.services.clone(),
        None => ServiceName::new(THIRD_PARTY_SERVICE).into_iter().collect(),
    }
}

fn is_healthy(candidate: &LendCandidate) -> bool {
    !candidate.quarantined && !candidate.draining
}

/// The reason why this worker cannot be lent, or `None` if it can.
pub(crate) fn why_unlendable(candidate: &LendCandidate, services: &[ServiceName]) -> Option<String> {
    if candidate.quarantined {
        return Some("in quarantine".to_owned());
    }
    if candidate.draining {
        return Some("draining".to_owned());
    }
    if candidate.promised {
        return Some("promised to another master".to_owned());
    }
    if !candidate.idle {
        return Some("busy".to_owned());
    }
    if !services.is_empty() && !services.iter().any(|name| candidate.services.contains(name)) {
        return Some("the worker offers none of the required services".to_owned());
    }
    None
}

/// How many of these workers are healthy. The `keep` setting is the number of healthy workers that are never lent.
pub(crate) fn count_healthy(candidates: &[LendCandidate]) -> usize {
    candidates.iter().filter(|one| is_healthy(one)).count()
}

#[cfg(test)]
mod tests {
    use mutirao_wire::ServerId;

    use super::*;

    const INPUTS: DecisionInputs<'static> = DecisionInputs {
        config: &LoanConfig {
            lend: Lend::Everyone,
            keep: 0,
            cap: Some(3),
            cooldown: Duration::ZERO,
            lease: Duration::from_secs(30),
            grace: Duration::ZERO,
            match_timeout: Duration::from_secs(10),
            answer: Duration::from_secs(5),
        },
        borrower: "a",
        is_self: false,
        member: true,
        reachable: true,
        saturated: false,
        borrowed: BorrowedCounts { here: 0, promised: 0 },
        already_lent: 0,
        competitors: Vec::new(),
        cooldown_left: None,
        loan_capacity: 9,
        full_reason: "it is full",
    };

    fn candidate() -> LendCandidate {
        LendCandidate {
            worker: ServerId::new("w1").unwrap(),
            native: true,
            idle: true,
            promised: false,
            quarantined: false,
            draining: false,
            services: needed_services(&request()),
            generation: 0,
            address: None,
        }
    }

    fn request() -> LoanRequest {
        LoanRequest {
            master: None,
            name: None,
            address: None,
            port: None,
            load: 150,
            capacity: 100,
            needed: 1,
            native: None,
            dialect: None,
        }
    }

    fn refusal(inputs: &DecisionInputs<'_>) -> (LendRefusal, bool, String) {
        match decide(inputs, &request(), vec![candidate()]) {
            LendDecision::Refuse { reason, policy, why } => (reason, policy, why),
            LendDecision::Lend { chosen, why } => panic!("{chosen:?}: {why}"),
        }
    }

    #[test]
    fn each_refusal_reports_its_counts_and_whether_a_policy_caused_it() {
        let is = |inputs: DecisionInputs<'_>, reason, policy, why: &str| {
            assert_eq!(refusal(&inputs), (reason, policy, why.to_owned()))
        };
        is(
            DecisionInputs { is_self: true, ..INPUTS },
            LendRefusal::Refused,
            false,
            "the request comes from this master itself",
        );
        let borrowed_reason = "this master is itself borrowing 2 workers";
        is(
            DecisionInputs { borrowed: BorrowedCounts { here: 2, promised: 0 }, ..INPUTS },
            LendRefusal::HighLoad,
            false,
            borrowed_reason,
        );
        let promised = "this master is itself waiting to borrow 1 worker";
        is(
            DecisionInputs { borrowed: BorrowedCounts { here: 0, promised: 1 }, ..INPUTS },
            LendRefusal::HighLoad,
            false,
            promised,
        );
        let both = "this master is itself borrowing 1 worker and expects 2 more";
        is(
            DecisionInputs { borrowed: BorrowedCounts { here: 1, promised: 2 }, ..INPUTS },
            LendRefusal::HighLoad,
            false,
            both,
        );
        is(DecisionInputs { loan_capacity: 0, ..INPUTS }, LendRefusal::Refused, false, "it is full");
        is(
            DecisionInputs { already_lent: 4, ..INPUTS },
            LendRefusal::Refused,
            true,
            "a already has 4 workers from this master, whose limit per borrower is cap=3",
        );
        let cooldown_left = Some(Duration::from_millis(1500));
        is(
            DecisionInputs { cooldown_left, ..INPUTS },
            LendRefusal::Refused,
            false,
            "a must wait 1.5 s before borrowing again",
        );
        let competitor = || CompetingBorrower { held: 0, needed: 1, waited_longer: true, services: Vec::new() };
        let one = vec![competitor()];
        let two = vec![competitor(), competitor()];
        let kept = "the free workers are reserved for another waiting master that has borrowed no more than the \
            requester (1 of 1 worker here idle, keep=0)";
        is(DecisionInputs { competitors: one, ..INPUTS }, LendRefusal::NoWorkers, false, kept);
        let kept = "the free workers are reserved for other waiting masters that have borrowed no more than the \
            requester (1 of 1 worker here idle, keep=0)";
        is(DecisionInputs { competitors: two, ..INPUTS }, LendRefusal::NoWorkers, false, kept);
        assert!(matches!(decide(&INPUTS, &request(), vec![candidate()]), LendDecision::Lend { .. }));
    }

    #[test]
    fn each_unlendable_state_has_an_explanation() {
        let clause = |candidate: LendCandidate| why_unlendable(&candidate, &needed_services(&request()));
        assert_eq!(clause(candidate()), None);
        assert_eq!(clause(LendCandidate { quarantined: true, ..candidate() }).as_deref(), Some("in quarantine"));
        assert_eq!(clause(LendCandidate { draining: true, ..candidate() }).as_deref(), Some("draining"));
        let promised = LendCandidate { idle: false, promised: true, ..candidate() };
        assert_eq!(clause(promised).as_deref(), Some("promised to another master"));
        assert_eq!(clause(LendCandidate { idle: false, ..candidate() }).as_deref(), Some("busy"));
        let other = clause(LendCandidate { services: Vec::new(), ..candidate() });
        assert_eq!(other.as_deref(), Some("the worker offers none of the required services"));
    }
}
