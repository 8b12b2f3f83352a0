//! Decides whether a master gets workers, and which. This is a pure function.

use std::time::Duration;

use mutirao_sorted::Order;
use mutirao_wire::{LoanRequest, MAX_WORKERS_NEEDED, ServiceName};

use super::fairness::{Rival, hand};
use crate::whole::context::{span, workers};
use crate::whole::{Candidate, FOREIGN_SERVICE, Lend, LoanConfig};

/// What the decision depends on, besides the request and the workers.
#[derive(Clone, Debug)]
pub(super) struct Facts<'a> {
    pub(super) config: &'a LoanConfig,
    /// The borrower's name, for display.
    pub(super) borrower: &'a str,
    /// The borrower is this master itself.
    pub(super) itself: bool,
    /// The borrower is a member of the same group.
    pub(super) member: bool,
    /// The borrower's address is known.
    pub(super) reachable: bool,
    /// This master is saturated.
    pub(super) saturated: bool,
    /// Borrowed workers that this master uses or expects.
    pub(super) borrows: Borrows,
    /// How many of this master's workers the borrower already has.
    pub(super) has: usize,
    /// Other borrowers that wait for workers.
    pub(super) rivals: Vec<Rival>,
    /// The rest of the borrower's cool-down.
    pub(super) cooling: Option<Duration>,
    /// How many more loans this master can begin before its tables or its epochs are used up.
    pub(super) room: usize,
    /// What is used up if `room` is 0, as one sentence.
    pub(super) full: &'a str,
}

/// Borrowed workers that this master uses or expects. It does not lend while there are any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Borrows {
    /// Those that work here.
    pub(crate) here: usize,
    /// Those that were promised and have not arrived.
    pub(crate) promised: usize,
}

impl Borrows {
    /// Why this master does not lend. `None`: it has borrowed no workers.
    pub(crate) fn sentence(self) -> Option<String> {
        let Borrows { here, promised } = self;
        match (here, promised) {
            (0, 0) => None,
            (here, 0) => Some(format!("this master itself uses {} borrowed from others", workers(here))),
            (0, promised) => Some(format!("this master itself waits for {} promised by others", workers(promised))),
            (here, promised) => {
                let here = workers(here);
                Some(format!("this master itself uses {here} borrowed from others, and waits for {promised} more"))
            }
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// These workers are lent.
    Lend {
        chosen: Vec<Candidate>,
        /// One sentence with the numbers that led to the decision.
        why: String,
    },
    /// No worker is lent.
    Refuse {
        /// The reason in the words of the course's protocol.
        reason: &'static str,
        /// The refusal follows from a setting, so it starts a cool-down.
        policy: bool,
        /// One sentence with the numbers that led to the decision.
        why: String,
    },
}

/// Decides on a request. `candidates`: this master's workers that are here and not lent.
pub(super) fn decide(facts: &Facts<'_>, request: &LoanRequest, candidates: Vec<Candidate>) -> Verdict {
    let Facts { config, borrower, .. } = facts;
    let no = |reason, policy, why| Verdict::Refuse { reason, policy, why };
    if facts.itself {
        return no("refused", false, "the request comes from this master itself".to_owned());
    }
    match config.lend {
        Lend::Nobody => return no("refused", true, "this master lends no workers (lend=nobody)".to_owned()),
        Lend::Group if !facts.member => {
            let why =
                format!("this master lends to members of its own group only, and {borrower} is not one (lend=group)");
            return no("refused", true, why);
        }
        _ => {}
    }
    if let Some(rest) = facts.cooling {
        return no("refused", false, format!("{borrower} is cooling down for {} more", span(rest)));
    }
    if !facts.reachable {
        return no("refused", false, format!("{borrower} gave no address, and none is known here"));
    }
    if facts.saturated {
        return no("high_load", false, "this master is saturated itself".to_owned());
    }
    if let Some(why) = facts.borrows.sentence() {
        return no("high_load", false, why);
    }
    let most = config.cap.map_or("none".to_owned(), |cap| cap.to_string());
    let cap = config.cap.map_or(usize::MAX, |cap| cap as usize).saturating_sub(facts.has);
    if cap == 0 {
        let why = format!("{borrower} already has {} from this master, cap={most}", workers(facts.has));
        return no("refused", true, why);
    }
    let here = candidates.len();
    let well = well(&candidates);
    let services = needed_services(request);
    let idle = candidates.iter().filter(|one| is_well(one) && one.idle).count();
    let mut fit: Vec<Candidate> = candidates.into_iter().filter(|one| obstacle(one, &services).is_none()).collect();
    let figures = format!("{idle} of {} here idle, keep={}", workers(here), config.keep);
    if fit.is_empty() && idle > 0 {
        let wanted: Vec<&str> = services.iter().map(ServiceName::as_str).take(8).collect();
        return no("no_workers_available", false, format!("no idle worker offers {} ({figures})", wanted.join(", ")));
    }
    if fit.is_empty() {
        return no("no_workers_available", false, format!("no worker is idle ({figures})"));
    }
    let spare = well.saturating_sub(config.keep as usize);
    if spare == 0 {
        return no("no_workers_available", false, format!("the idle workers are reserved for this master ({figures})"));
    }
    if facts.room == 0 {
        return no("refused", false, facts.full.to_owned());
    }
    // Prefer native workers, because they keep to leases and come home by themselves.
    fit.order_by(|a, b| b.native.cmp(&a.native).then_with(|| a.worker.cmp(&b.worker)));
    let needed = request.needed.clamp(1, MAX_WORKERS_NEEDED) as usize;
    let serves = |rival: &&Rival| fit.iter().any(|one| obstacle(one, &rival.services).is_none());
    let rivals: Vec<Rival> = facts.rivals.iter().filter(serves).cloned().collect();
    let dealt = hand(facts.has, needed.min(cap), &rivals, fit.len().min(spare));
    if dealt == 0 {
        let others =
            if rivals.len() == 1 { "another waiting master that has" } else { "other waiting masters that have" };
        let why = format!("the free workers are reserved for {others} no more workers than it ({figures})");
        return no("no_workers_available", false, why);
    }
    fit.truncate(dealt.min(facts.room));
    let had = facts.has;
    let why = format!("{needed} wanted, {} given ({figures}, cap={most}, {had} lent to it before)", fit.len());
    Verdict::Lend { chosen: fit, why }
}

/// The services of which a worker must offer at least one. Empty: any worker will do. Foreign masters and workers only
/// know `query`.
pub(super) fn needed_services(request: &LoanRequest) -> Vec<ServiceName> {
    match &request.native {
        Some(native) => native.services.clone(),
        None => ServiceName::new(FOREIGN_SERVICE).into_iter().collect(),
    }
}

fn is_well(candidate: &Candidate) -> bool {
    !candidate.quarantined && !candidate.draining
}

/// Why this worker cannot be lent, as one clause. `None`: it can.
pub(crate) fn obstacle(candidate: &Candidate, services: &[ServiceName]) -> Option<String> {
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
        return Some("it offers none of the services that are needed".to_owned());
    }
    None
}

/// How many of these workers are healthy. `keep` of them are never lent.
pub(crate) fn well(candidates: &[Candidate]) -> usize {
    candidates.iter().filter(|one| is_well(one)).count()
}

#[cfg(test)]
mod tests {
    use mutirao_wire::ServerId;

    use super::*;

    const FACTS: Facts<'static> = Facts {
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
        itself: false,
        member: true,
        reachable: true,
        saturated: false,
        borrows: Borrows { here: 0, promised: 0 },
        has: 0,
        rivals: Vec::new(),
        cooling: None,
        room: 9,
        full: "it is full",
    };

    fn candidate() -> Candidate {
        Candidate {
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

    fn told(facts: &Facts<'_>) -> (&'static str, bool, String) {
        match decide(facts, &request(), vec![candidate()]) {
            Verdict::Refuse { reason, policy, why } => (reason, policy, why),
            Verdict::Lend { chosen, why } => panic!("{chosen:?}: {why}"),
        }
    }

    #[test]
    fn each_refusal_says_its_figures_and_whether_a_policy_is_the_reason() {
        let is =
            |facts: Facts<'_>, reason, policy, why: &str| assert_eq!(told(&facts), (reason, policy, why.to_owned()));
        is(Facts { itself: true, ..FACTS }, "refused", false, "the request comes from this master itself");
        let borrows = "this master itself uses 2 workers borrowed from others";
        is(Facts { borrows: Borrows { here: 2, promised: 0 }, ..FACTS }, "high_load", false, borrows);
        let promised = "this master itself waits for 1 worker promised by others";
        is(Facts { borrows: Borrows { here: 0, promised: 1 }, ..FACTS }, "high_load", false, promised);
        let both = "this master itself uses 1 worker borrowed from others, and waits for 2 more";
        is(Facts { borrows: Borrows { here: 1, promised: 2 }, ..FACTS }, "high_load", false, both);
        is(Facts { room: 0, ..FACTS }, "refused", false, "it is full");
        is(Facts { has: 4, ..FACTS }, "refused", true, "a already has 4 workers from this master, cap=3");
        let cooling = Some(Duration::from_millis(1500));
        is(Facts { cooling, ..FACTS }, "refused", false, "a is cooling down for 1.5 s more");
        let rival = || Rival { has: 0, needed: 1, longer: true, services: Vec::new() };
        let one = vec![rival()];
        let two = vec![rival(), rival()];
        let kept = "the free workers are reserved for another waiting master that has no more workers than it (1 of 1 worker here idle, keep=0)";
        is(Facts { rivals: one, ..FACTS }, "no_workers_available", false, kept);
        let kept = "the free workers are reserved for other waiting masters that have no more workers than it (1 of 1 worker here idle, keep=0)";
        is(Facts { rivals: two, ..FACTS }, "no_workers_available", false, kept);
        assert!(matches!(decide(&FACTS, &request(), vec![candidate()]), Verdict::Lend { .. }));
    }

    #[test]
    fn each_obstacle_has_its_clause() {
        let clause = |candidate: Candidate| obstacle(&candidate, &needed_services(&request()));
        assert_eq!(clause(candidate()), None);
        assert_eq!(clause(Candidate { quarantined: true, ..candidate() }).as_deref(), Some("in quarantine"));
        assert_eq!(clause(Candidate { draining: true, ..candidate() }).as_deref(), Some("draining"));
        let promised = Candidate { idle: false, promised: true, ..candidate() };
        assert_eq!(clause(promised).as_deref(), Some("promised to another master"));
        assert_eq!(clause(Candidate { idle: false, ..candidate() }).as_deref(), Some("busy"));
        let other = clause(Candidate { services: Vec::new(), ..candidate() });
        assert_eq!(other.as_deref(), Some("it offers none of the services that are needed"));
    }
}
