//! Saves work on a *burst* of inputs that arrive together: jobs, calls, their results, and LOAD requests.
//!
//! The answers are the same as if the inputs arrived one by one, but the node *settles* (assigns jobs and does its
//! other follow-up work) only once for all of them.

use crate::Input;
use mutirao_state_machine::LinkId;
use mutirao_state_machine::links::Reply;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Message};

use super::Node;

impl Node {
    /// Like [`Node::handle`], for one of several inputs that arrive together. Work that can be done once for all of
    /// them, such as assigning jobs, may be left to the next [`Node::handle`] or [`Node::settle`]. Call one of the two
    /// before you call [`Node::deadline`]. All other outputs are available at once, in the same order.
    pub(crate) fn handle_one_of_many(&mut self, input: Input, now: Time) {
        let (link, seq, Message { id, body }) = match input {
            Input::Message { link, message } if is_batchable(link, &message) => (link, None, message),
            Input::Request { link, seq, message } if is_batchable(link, &message) => (link, Some(seq), message),
            Input::Request { link, seq, message: Message { id, body: Body::Load } }
                if now == self.own.now && !link.is_outbound() && !self.own.stopped =>
            {
                // If the clock has not advanced since the previous input, a LOAD request changes no state. Finish any
                // deferred work and answer it directly.
                self.settle(now);
                return self.outbox.reply(&Reply { link, id, seq: Some(seq) }, Body::LoadAnswer(Box::new(self.load())));
            }
            Input::Message { link, message } if is_batchable_on_worker(&message) && self.is_session(link) => {
                let now = self.begin_burst_input(now);
                self.route_message(link, message, now);
                self.carry_out_effects(now);
                return;
            }
            Input::Finished { run, outcome } => {
                let now = self.begin_burst_input(now);
                self.on_run_finished(run, outcome, now);
                self.carry_out_effects(now);
                return;
            }
            input => return self.handle(input, now),
        };
        let now = self.begin_burst_input(now);
        self.serve(Reply { link, id, seq }, body, now);
        self.carry_out_effects(now);
    }

    /// Like [`Node::begin_input`], but first does the work deferred by earlier inputs if the time has changed.
    #[inline]
    fn begin_burst_input(&mut self, now: Time) -> Time {
        if now != self.own.now {
            self.settle(now);
        }
        self.begin_input(now)
    }
}

/// Whether this message is a call, a submission or a job result, whose follow-up work can be deferred to the end of a
/// burst.
fn is_batchable(link: LinkId, message: &Message) -> bool {
    let is_result = matches!(&message.body, Body::WorkerStatus(status) if status.attempt.is_some());
    !link.is_outbound() && (is_result || matches!(message.body, Body::Submit(_) | Body::Call(_)))
}

/// Whether this message is an assignment or an ACK, whose follow-up work a worker can defer to the end of a burst.
fn is_batchable_on_worker(message: &Message) -> bool {
    matches!(message.body, Body::Job(_) | Body::StatusAck(_))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use mutirao_state_machine::{Command, Config, Identity, Outcome, Output, QueueConfig, Run, WorkerConfig};
    use mutirao_wire::{Durability, Json, RequestId, RequestSeq, Role, ServerId, ServiceName, ServiceOffer, Submit};
    use proptest::prelude::*;

    use super::*;

    const CLIENT: LinkId = LinkId(0);
    /// The master's end of the worker's connection.
    const WORKER: LinkId = LinkId(2);
    const SLOTS: u32 = 3;

    fn address() -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 9101))
    }

    fn node(name: &str, config: Config) -> Node {
        let identity = Identity { server_id: ServerId::new(name).unwrap(), name: name.to_owned() };
        Node::new(config, identity, 1, Time::ZERO).unwrap()
    }

    fn opened(link: LinkId) -> Input {
        Input::LinkOpened { link, local: address(), remote: address() }
    }

    fn outputs(node: &mut Node) -> Vec<Output> {
        std::iter::from_fn(|| node.poll_output()).collect()
    }

    fn master() -> Node {
        let queue = QueueConfig { durability: Durability::Memory, ..QueueConfig::default() };
        let mut master = node("master", Config { queue, ..Config::default() });
        master.handle(opened(CLIENT), Time::ZERO);
        master.handle(opened(WORKER), Time::ZERO);
        master
    }

    fn submit(number: u64) -> Input {
        let params = Json::string(&number.to_string());
        let job = Submit::new(ServiceName::new("x").unwrap(), ServiceName::run(), params);
        let job = Submit { wait: Some(mutirao_wire::MAX_WAIT), ..job };
        Input::Message { link: CLIENT, message: Message::plain(Body::from(job)) }
    }

    /// A master and its worker, which receives its inputs in bursts.
    struct MasterWorkerPair {
        master: Node,
        worker: Node,
        /// The worker's end of its connection.
        session: Option<LinkId>,
        running: Vec<Run>,
        /// The results that the client has received.
        results: Vec<Json>,
    }

    impl MasterWorkerPair {
        fn joined() -> MasterWorkerPair {
            let worker = WorkerConfig {
                masters: vec![address().to_string().parse().unwrap()],
                slots: SLOTS,
                grace: Duration::from_secs(60),
            };
            let mut worker = node("worker", Config { role: Role::Worker, worker: Some(worker), ..Config::default() });
            let name = ServiceName::new("x").unwrap();
            let offer = ServiceOffer { name, methods: Vec::new(), idempotent: Vec::new() };
            worker.handle(Input::Offers(vec![offer]), Time::ZERO);
            worker.handle(Input::Tick, Time::ZERO);
            let mut pair =
                MasterWorkerPair { master: master(), worker, session: None, running: Vec::new(), results: Vec::new() };
            pair.exchange(Time::ZERO);
            pair
        }

        /// Exchanges messages until neither node has any to send. The worker does its deferred work once per burst, as
        /// in the event loop.
        fn exchange(&mut self, now: Time) {
            loop {
                self.worker.settle(now);
                let from_worker = outputs(&mut self.worker);
                let from_master = outputs(&mut self.master);
                if from_worker.is_empty() && from_master.is_empty() {
                    return;
                }
                for output in from_worker {
                    self.handle_worker_output(output, now);
                }
                for output in from_master {
                    self.handle_master_output(output, now);
                }
            }
        }

        fn handle_worker_output(&mut self, output: Output, now: Time) {
            match output {
                Output::Open { link, .. } if self.worker.is_session(link) => {
                    self.session = Some(link);
                    self.worker.handle(opened(link), now);
                }
                Output::Send { link, message } if Some(link) == self.session => {
                    self.master.handle(Input::Message { link: WORKER, message }, now);
                }
                Output::Start(run) => self.running.push(*run),
                _ => {}
            }
        }

        fn handle_master_output(&mut self, output: Output, now: Time) {
            match output {
                Output::Send { link: WORKER, message } => {
                    self.worker.handle_one_of_many(Input::Message { link: self.session.unwrap(), message }, now);
                }
                Output::Send { link: CLIENT, message: Message { body: Body::JobAnswer(answer), .. } } => {
                    self.results.push(answer.job.result.unwrap());
                }
                _ => {}
            }
        }

        /// Finishes the `count` oldest runs in one burst. Each returns its parameters as its result.
        fn finish(&mut self, count: usize, now: Time) {
            for Run { run, params, .. } in self.running.drain(..count.min(self.running.len())) {
                self.worker.handle_one_of_many(Input::Finished { run, outcome: Outcome::Ok(params) }, now);
            }
        }
    }

    proptest! {
        #[test]
        fn a_worker_runs_each_job_of_a_burst_once_and_can_then_stop(
            rounds in prop::collection::vec((0..5u64, 0..4usize, 0..2u64), 1..12),
        ) {
            let mut pair = MasterWorkerPair::joined();
            let mut now = Time::ZERO;
            let mut submitted = 0;
            for (new, ended, micros) in rounds {
                now = now + Duration::from_micros(micros);
                (submitted..submitted + new).for_each(|number| pair.master.handle(submit(number), now));
                submitted += new;
                pair.finish(ended, now);
                pair.exchange(now);
                let open = submitted as usize - pair.results.len();
                prop_assert_eq!(pair.running.len(), open.min(SLOTS as usize));
            }
            while !pair.running.is_empty() {
                pair.finish(usize::MAX, now);
                pair.exchange(now);
            }
            let expected: Vec<Json> = (0..submitted).map(|number| Json::string(&number.to_string())).collect();
            prop_assert_eq!(&pair.results, &expected);
            // The worker stops immediately only if all its results have been acknowledged.
            pair.worker.handle(Input::Command(Command::Stop), now);
            prop_assert!(outputs(&mut pair.worker).contains(&Output::Stopped));
        }
    }

    #[test]
    fn load_in_a_burst_is_answered_as_if_it_came_alone() {
        let answers = |give: fn(&mut Node, Input, Time)| {
            let mut master = master();
            let mut answers = Vec::new();
            for step in 0..8 {
                // The clock advances between some submissions and the following LOAD request, but not all.
                give(&mut master, submit(step), Time::from_micros(step / 3 * 1000));
                let now = Time::from_micros((step + 1) / 3 * 1000);
                if step == 7 {
                    give(&mut master, Input::Command(Command::Stop), now);
                }
                let message = Message { id: RequestId::new(format!("load-{step}")), body: Body::Load };
                give(&mut master, Input::Request { link: CLIENT, seq: RequestSeq::ANY, message }, now);
                answers.extend(outputs(&mut master).into_iter().filter(|it| matches!(it, Output::Answer { .. })));
            }
            answers
        };
        let alone = answers(Node::handle);
        assert_eq!(alone.len(), 8);
        assert_eq!(answers(Node::handle_one_of_many), alone);
    }
}
