//! Drives the node's state machines. The `node!` macro generates the `Node` type from a table of state machines, and a
//! loop carries out their effects.

use mutirao_state_machine::{Effect, Output, StateMachine};
use mutirao_wire::Body;
use mutirao_wire::time::Time;

use super::Node;
use super::outgoing::add_move_request_id;

/// The maximum number of rounds in which the state machines may react to each other's effects after one input.
pub(super) const MAX_ROUNDS: u32 = 1000;

/// Declares [`Node`] from its state machines and other fields, and generates the methods that iterate over all
/// machines.
macro_rules! node {
    (
        |$config:ident, $identity:ident, $boot:ident, $seed:ident, $now:ident|
        machines { $($(#[$about:meta])* $name:ident: $machine:ty = $new:expr => $handler:ident $(in $subject:ident)?,)+ }
        state { $($(#[$doc:meta])* $field:ident: $type:ty $(= $value:expr)?,)+ }
    ) => {
        /// A node with all its state, for programs that drive one themselves: call [`Node::handle`] with one input,
        /// then [`Node::poll_output`] until it returns `None`, and pass [`Input::Tick`] by [`Node::deadline`]. Driven
        /// in this way, it takes no part in gossip and keeps no shared values.
        // Not Clone, Eq or Hash, because the Raft engine is not.
        #[derive(Debug)]
        pub(crate) struct Node {
            $($(#[$about])* $name: $machine,)+
            $($(#[$doc])* $field: $type,)+
        }

        /// Maps each node field's name to its type, so that the `subjects!` macro needs only the names of the fields
        /// that a handler borrows.
        #[allow(non_camel_case_types, dead_code)]
        trait Parts {
            $(type $name;)+
            $(type $field;)+
        }

        impl Parts for Node {
            $(type $name = $machine;)+
            $(type $field = $type;)+
        }

        impl Node {
            const MACHINES: usize = [$(stringify!($name)),+].len();

            fn assemble($config: &Config, $identity: &Identity, $boot: u32, $seed: u64, $now: Time) -> Node {
                Node { $($name: $new,)+ $($field: machines::node!(@value $($value)?),)+ }
            }

            /// The name and next deadline of each state machine. Stopped machines have no deadline.
            #[inline]
            fn deadlines(&self) -> [(&'static str, Option<Time>); Node::MACHINES] {
                [$((stringify!($name), self.$name.deadline().filter(|_| self.runs::<$machine>()))),+]
            }

            fn tick_machines(&mut self, now: Time) {
                $(if self.runs::<$machine>() { self.$name.tick(now); })+
            }

            fn compensate_for_suspend(&mut self, lost: std::time::Duration, now: Time) {
                $(self.$name.compensate_for_suspend(lost, now);)+
            }

            fn check_machines(&self) {
                $(self.$name.check_invariants();)+
            }

            #[inline]
            fn has_effects(&mut self) -> bool {
                $(self.$name.outbox().is_some_and(|outbox| !outbox.is_empty()))||+
            }

            /// Carries out the pending effects of each state machine in turn.
            fn round(&mut self, now: Time) {
                $(while self.$name.outbox().is_some_and(|outbox| !outbox.is_empty()) {
                    if let Some(effect) = self.$name.poll_effect() {
                        self.apply(effect, |node, notice, now| node$(.$subject())?.$handler(notice, now), now);
                    }
                })+
            }
        }
    };
    (@value) => { Default::default() };
    (@value $value:expr) => { $value };
}
pub(super) use node;

impl Node {
    pub(super) fn runs<M: StateMachine>(&self) -> bool {
        !self.own.stopped || (M::RUNS_WHILE_STOPPING && !self.own.ended)
    }

    /// Carries out the effects of all state machines until none is left. Returns whether there were any.
    pub(super) fn carry_out_effects(&mut self, now: Time) -> bool {
        self.run_follow_ups(now);
        for round in 0..MAX_ROUNDS {
            self.scheduler.sync(&mut self.queue);
            if !self.has_effects() {
                return round > 0;
            }
            self.round(now);
        }
        // A few rounds are normally enough. Any effects left at the limit are deferred until the next input.
        debug_assert!(false, "the state machines of this node trigger each other without end");
        true
    }

    /// Carries out one effect of any machine.
    pub(super) fn apply<N>(&mut self, effect: Effect<N>, handler: impl Fn(&mut Node, N, Time), now: Time) {
        match effect {
            Effect::Notice(notice) => handler(self, notice, now),
            Effect::Output(Output::Send { link, mut message }) => {
                if let Body::Move(order) = &message.body {
                    self.dialects().send_loan_before_move(link, order);
                }
                add_move_request_id(self.loans.as_deref_mut(), &mut message.id, &message.body);
                self.outbox.send(link, message);
            }
            Effect::Output(output) => self.outbox.outputs.push_back(output),
            Effect::Answer { mut reply, body } => {
                add_move_request_id(self.loans.as_deref_mut(), &mut reply.id, &body);
                self.outbox.reply(&reply, body);
            }
            Effect::Unanswered { reply } => self.outbox.skip_answer(&reply),
            Effect::Close { link } => self.close(link, now),
            Effect::Event { kind, server_id, address, detail, facts } => {
                self.outbox.event(kind, server_id, address, facts.with_text(detail))
            }
            Effect::LogLimited { level, subject, text } => self.outbox.log_limited(level, &subject, text, now),
            Effect::Decision { about, text, coalesces: true } => {
                self.outbox.decisions.record_coalesced(about, text, now)
            }
            Effect::Decision { about, text, coalesces: false } => self.outbox.decisions.record(about, text, now),
        }
        self.run_follow_ups(now);
    }

    /// Carries out the effects of the farm before those of the other machines.
    pub(super) fn carry_out_farm(&mut self, now: Time) {
        while let Some(effect) = self.farm.poll_effect() {
            self.apply(effect, Node::on_farm, now);
        }
    }

    /// Carries out the follow-ups that the last handler deferred to the node.
    #[inline]
    pub(super) fn run_follow_ups(&mut self, now: Time) {
        while let Some(next) = self.outbox.follow_ups.pop_front() {
            self.on_follow_up(next, now);
        }
    }

    /// The notice handler for state machines whose notices need no action.
    pub(super) fn no_handler(&mut self, (): (), _: Time) {}
}
