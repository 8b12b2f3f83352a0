//! What the borrower's and the owner's side share: identity, settings, counters and the queue of effects.

use std::time::Duration;

use mutirao_state_machine::rng::Rng;
use mutirao_state_machine::{LogLevel, Outbox};
use mutirao_wire::text::counted;
use mutirao_wire::time::Seconds;
use mutirao_wire::{Address, Epoch, EventKind, LoanId, RequestId, ServerId};

use super::{Effect, LoanConfig, LocalMaster, Notice, Proposal, Token};

/// The low bits of an epoch's counter count the orders since the last start.
const ORDER_BITS: u32 = Epoch::ORDER_BITS;

/// The largest number in the protocol is 2^53 - 1.
const MAX_BOOT: u64 = (1 << (53 - ORDER_BITS)) - 1;

/// What the borrower's and the owner's side share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Context {
    pub(super) own: LocalMaster,
    pub(super) config: LoanConfig,
    boot: u64,
    orders: u64,
    tokens: u64,
    proposals: u64,
    pub(super) rng: Rng,
    pub(super) out: Outbox<Notice>,
}

impl Context {
    pub(super) fn new(own: LocalMaster, config: LoanConfig, boot: u64, seed: u64) -> Context {
        let orders = 0;
        let tokens = 0;
        let proposals = 0;
        let rng = Rng::new(seed);
        let out = Outbox::default();
        Context { own, config, boot: boot.min(MAX_BOOT), orders, tokens, proposals, rng, out }
    }

    pub(super) fn token(&mut self) -> Token {
        self.tokens += 1;
        Token(self.tokens)
    }

    pub(super) fn proposal(&mut self) -> Proposal {
        self.proposals += 1;
        Proposal(self.proposals)
    }

    /// The counter of the next order. `None`: all 16 million orders of this start are used up, and higher numbers
    /// belong to the next start.
    pub(super) fn counter(&mut self) -> Option<u64> {
        let next = self.orders + 1;
        if next >= 1 << ORDER_BITS {
            return None;
        }
        self.orders = next;
        Some(self.boot << ORDER_BITS | next)
    }

    /// The epoch of the next order about a worker of this generation.
    pub(super) fn epoch(&mut self, generation: u64) -> Option<Epoch> {
        Some(Epoch { generation, counter: self.counter()? })
    }

    /// Whether the order with this counter was given before the last start.
    pub(super) fn is_of_before(&self, counter: u64) -> bool {
        counter >> ORDER_BITS < self.boot
    }

    /// How many more orders can be given before the next start.
    pub(super) fn orders_left(&self) -> u64 {
        (1 << ORDER_BITS) - 1 - self.orders
    }

    /// The id of the loan whose order has this counter: the first eight characters of this master's id, and the
    /// counter.
    pub(super) fn loan_id(&self, counter: u64) -> LoanId {
        let graphic = |c: char| if c.is_ascii_graphic() { c } else { '_' };
        let begin: String = self.own.server_id.as_str().chars().take(8).map(graphic).collect();
        LoanId::new(format!("{begin}-{counter}")).expect("at most 25 printable characters")
    }

    /// A new request id: a uuid v4 made from the seed.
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
        detail: String,
    ) {
        self.out.notice(Notice::Changed { kind, worker: worker.cloned(), peer: peer.cloned(), loan: None, detail });
    }

    /// Publishes the beginning or the end of a loan.
    pub(super) fn loan_event(&mut self, kind: EventKind, worker: &ServerId, loan: &LoanId, detail: String) {
        let loan = Some(loan.clone());
        self.out.notice(Notice::Changed { kind, worker: Some(worker.clone()), peer: None, loan, detail });
    }

    pub(super) fn record_decision(&mut self, about: impl Into<String>, text: String) {
        self.record(about.into(), text, false);
    }

    /// Records a repeatable decision, which replaces the last one about the same subject.
    pub(super) fn record_repeatable(&mut self, about: impl Into<String>, text: String) {
        self.record(about.into(), text, true);
    }

    fn record(&mut self, about: String, text: String, folds: bool) {
        let subject = format!("decided about {about}");
        self.out.log_limited(LogLevel::Debug, &subject, format!("{subject}: {text}"));
        self.out.push(Effect::Decision { about, text, folds });
    }

    pub(super) fn trace_sent(&mut self, kind: &'static str, request_id: Option<&RequestId>, peer: &str) {
        self.out.notice(Notice::Trace { out: true, kind, request_id: request_id.cloned(), peer: peer.to_owned() });
    }

    pub(super) fn trace_received(&mut self, kind: &'static str, request_id: Option<&RequestId>, peer: &str) {
        self.out.notice(Notice::Trace { out: false, kind, request_id: request_id.cloned(), peer: peer.to_owned() });
    }
}

/// Formats a duration: `3.2 s`.
pub(super) fn span(duration: Duration) -> String {
    format!("{} s", Seconds(duration))
}

/// Formats a number of workers: `1 worker`, `2 workers`.
pub(super) fn workers(count: usize) -> String {
    counted(count as u64, "worker")
}

/// The id for a master that has none: its address.
pub(super) fn named_by(address: &Address) -> ServerId {
    ServerId::new(address.to_string()).unwrap_or_else(|| ServerId::new("stranger").expect("a plain word"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ctx(id: &str, boot: u64) -> Context {
        let address = "10.0.0.1:9101".parse().unwrap();
        let own = LocalMaster { server_id: ServerId::new(id).unwrap(), name: "b".into(), group: "g".into(), address };
        Context::new(own, LoanConfig::default(), boot, 1)
    }

    #[test]
    fn a_later_start_outranks_all_orders_of_an_earlier_one() {
        let mut first = ctx("a", 1);
        let mut second = ctx("a", 2);
        let last = (0..1000).filter_map(|_| first.epoch(3)).last().unwrap();
        assert!(second.epoch(3).unwrap() > last);
        assert!(second.epoch(2).unwrap() < last, "the generation counts first");
    }

    #[test]
    fn orders_of_one_start_never_reach_those_of_the_next() {
        let mut first = ctx("a", 1);
        let mut second = ctx("a", 2);
        first.orders = (1 << ORDER_BITS) - 2;
        let last = first.counter().unwrap();
        assert_eq!((first.counter(), first.orders_left()), (None, 0));
        assert!(second.counter().unwrap() > last);
        assert!(ctx("a", u64::MAX).counter().unwrap() < 1 << 53);
    }

    #[test]
    fn loans_are_named_by_owner_and_counter_whatever_the_owner_is_called() {
        assert_eq!(ctx("2f1e9b3c-77", 1).loan_id(16_777_217).as_str(), "2f1e9b3c-16777217");
        assert_eq!(ctx("ação 1 longer", 1).loan_id(7).as_str(), "a__o_1_l-7");
    }

    #[test]
    fn marks_are_uuids_of_version_4_and_differ() {
        let mut ctx = ctx("a", 1);
        let a = ctx.request_id();
        let b = ctx.request_id();
        assert_ne!(a, b);
        assert_eq!(a.as_str().as_bytes()[14], b'4');
    }
}
