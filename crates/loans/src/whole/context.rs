//! The state shared by the borrower's and the lender's side: identity, settings, counters and the queue of effects.
//!
//! A worker's *epoch* is a version number that rises as the worker is moved between masters, so that stale messages can
//! be recognised.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{LogLevel, Outbox};
use mutirao_wire::facts::EventDetail;
use mutirao_wire::text::counted;
use mutirao_wire::time::Seconds;
use mutirao_wire::{Address, Epoch, EventKind, LoanId, RequestId, ServerId};

use super::{LoanConfig, LoanEffect, LoanNotice, LoanRequestToken, LocalMasterInfo, ProposalId};

/// The number of low bits of an epoch's counter that count the epochs issued since startup. The bits above them hold
/// the boot number, which counts this master's starts.
const ORDER_BITS: u32 = Epoch::ORDER_BITS;

/// The highest boot number that keeps counters within the protocol's maximum integer, 2^53 - 1.
const MAX_BOOT: u64 = (1 << (53 - ORDER_BITS)) - 1;

/// The state shared by the borrower's and the lender's side.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct LoanContext {
    pub(super) own: LocalMasterInfo,
    pub(super) config: LoanConfig,
    boot: u64,
    epochs_issued: u64,
    tokens: u64,
    proposals: u64,
    pub(super) rng: Rng,
    pub(super) out: Outbox<LoanNotice>,
}

impl LoanContext {
    pub(super) fn new(own: LocalMasterInfo, config: LoanConfig, boot: u64, seed: u64) -> LoanContext {
        let boot = boot.min(MAX_BOOT);
        let rng = Rng::new(seed);
        LoanContext { own, config, boot, epochs_issued: 0, tokens: 0, proposals: 0, rng, out: Outbox::default() }
    }

    pub(super) fn next_token(&mut self) -> LoanRequestToken {
        self.tokens += 1;
        LoanRequestToken(self.tokens)
    }

    pub(super) fn next_proposal(&mut self) -> ProposalId {
        self.proposals += 1;
        ProposalId(self.proposals)
    }

    /// Allocates the next epoch counter. Returns `None` once about 16 million have been issued since startup, because
    /// higher values are reserved for after the next restart.
    pub(super) fn next_counter(&mut self) -> Option<u64> {
        let next = self.epochs_issued + 1;
        if next >= 1 << ORDER_BITS {
            return None;
        }
        self.epochs_issued = next;
        Some(self.boot << ORDER_BITS | next)
    }

    /// Allocates the next epoch for a worker. `generation` is the number of times that the worker has been adopted by a
    /// new home master.
    pub(super) fn next_epoch(&mut self, generation: u64) -> Option<Epoch> {
        Some(Epoch { generation, counter: self.next_counter()? })
    }

    /// Whether this epoch counter was issued before the last restart.
    pub(super) fn is_from_earlier_boot(&self, counter: u64) -> bool {
        counter >> ORDER_BITS < self.boot
    }

    /// How many more epochs can be issued before a restart is needed.
    pub(super) fn epochs_left(&self) -> u64 {
        (1 << ORDER_BITS) - 1 - self.epochs_issued
    }

    /// Builds a loan id from the first eight characters of this master's id and the loan's epoch counter.
    pub(super) fn loan_id(&self, counter: u64) -> LoanId {
        let graphic = |c: char| if c.is_ascii_graphic() { c } else { '_' };
        let prefix: String = self.own.server_id.as_str().chars().take(8).map(graphic).collect();
        LoanId::new(format!("{prefix}-{counter}")).expect("at most 25 printable characters")
    }

    /// Generates a request id: a version 4 UUID from the seeded random number generator.
    pub(super) fn request_id(&mut self) -> RequestId {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.rng.next().to_be_bytes());
        bytes[8..].copy_from_slice(&self.rng.next().to_be_bytes());
        let id = uuid::Builder::from_random_bytes(bytes).into_uuid();
        RequestId::new(id.to_string()).expect("36 characters")
    }

    pub(super) fn event(
        &mut self,
        kind: EventKind,
        worker: Option<&ServerId>,
        peer: Option<&ServerId>,
        detail: impl Into<EventDetail>,
    ) {
        let EventDetail { text: detail, facts } = detail.into();

        self.out.notice(LoanNotice::Changed {
            kind,
            worker: worker.cloned(),
            peer: peer.cloned(),
            loan: None,
            detail,
            facts,
        });
    }

    /// Publishes an event for the start or end of a loan.
    pub(super) fn loan_event(
        &mut self,
        kind: EventKind,
        worker: &ServerId,
        loan: &LoanId,
        detail: impl Into<EventDetail>,
    ) {
        let EventDetail { text: detail, facts } = detail.into();

        let loan = Some(loan.clone());
        self.out.notice(LoanNotice::Changed { kind, worker: Some(worker.clone()), peer: None, loan, detail, facts });
    }

    pub(super) fn record_decision(&mut self, about: impl Into<String>, text: String) {
        self.record(about.into(), text, false);
    }

    /// Records a decision that may recur often, so that `WHY` requests can explain it. It replaces the previous
    /// repeatable decision about the same subject.
    pub(super) fn record_repeatable(&mut self, about: impl Into<String>, text: String) {
        self.record(about.into(), text, true);
    }

    fn record(&mut self, about: String, text: String, coalesces: bool) {
        let subject = format!("decided about {about}");
        self.out.log_limited(LogLevel::Debug, &subject, format!("{subject}: {text}"));
        self.out.push(LoanEffect::Decision { about, text, coalesces });
    }

    pub(super) fn trace_sent(&mut self, kind: &'static str, request_id: Option<&RequestId>, peer: &str) {
        self.out.notice(LoanNotice::Trace { out: true, kind, request_id: request_id.cloned(), peer: peer.to_owned() });
    }

    pub(super) fn trace_received(&mut self, kind: &'static str, request_id: Option<&RequestId>, peer: &str) {
        self.out.notice(LoanNotice::Trace { out: false, kind, request_id: request_id.cloned(), peer: peer.to_owned() });
    }
}

/// Formats a duration: `3.2 s`.
pub(super) fn format_seconds(duration: Duration) -> String {
    format!("{} s", Seconds(duration))
}

/// Formats a number of workers: `1 worker`, `2 workers`.
pub(super) fn format_workers(count: usize) -> String {
    counted(count as u64, "worker")
}

/// Derives an id from the address of a master that has no id.
pub(super) fn id_from_address(address: &Address) -> ServerId {
    ServerId::new(address.to_string()).unwrap_or_else(|| ServerId::new("stranger").expect("a plain word"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ctx(id: &str, boot: u64) -> LoanContext {
        let address = "10.0.0.1:9101".parse().unwrap();
        let own =
            LocalMasterInfo { server_id: ServerId::new(id).unwrap(), name: "b".into(), group: "g".into(), address };
        LoanContext::new(own, LoanConfig::default(), boot, 1)
    }

    #[test]
    fn epochs_of_a_later_boot_exceed_all_earlier_ones() {
        let mut first = ctx("a", 1);
        let mut second = ctx("a", 2);
        let last = (0..1000).filter_map(|_| first.next_epoch(3)).last().unwrap();
        assert!(second.next_epoch(3).unwrap() > last);
        assert!(second.next_epoch(2).unwrap() < last, "the generation counts first");
    }

    #[test]
    fn epochs_of_one_boot_never_overlap_the_next() {
        let mut first = ctx("a", 1);
        let mut second = ctx("a", 2);
        first.epochs_issued = (1 << ORDER_BITS) - 2;
        let last = first.next_counter().unwrap();
        assert_eq!((first.next_counter(), first.epochs_left()), (None, 0));
        assert!(second.next_counter().unwrap() > last);
        assert!(ctx("a", u64::MAX).next_counter().unwrap() < 1 << 53);
    }

    #[test]
    fn loans_are_named_by_lender_and_counter_whatever_the_lender_is_called() {
        assert_eq!(ctx("2f1e9b3c-77", 1).loan_id(16_777_217).as_str(), "2f1e9b3c-16777217");
        assert_eq!(ctx("ação 1 longer", 1).loan_id(7).as_str(), "a__o_1_l-7");
    }

    #[test]
    fn request_ids_are_distinct_v4_uuids() {
        let mut ctx = ctx("a", 1);
        let a = ctx.request_id();
        let b = ctx.request_id();
        assert_ne!(a, b);
        assert_eq!(a.as_str().as_bytes()[14], b'4');
    }
}
