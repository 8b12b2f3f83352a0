//! Tests of the farm: scripted message exchanges, and random inputs.

mod classroom;
mod losses;
mod move_commands;
mod native;
mod random;
mod timeouts;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use mutirao_state_machine::links::Reply;
use mutirao_state_machine::{Config, Identity, LinkId, Outcome, Output, StateMachine};
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, EventKind, JobId, JobOrder, Json, Message, NativeWorker, RequestSeq, ServerId, ServiceName,
    ServiceOffer, Watch, WorkerAlive, WorkerState, WorkerStatus, WorkerView, WorkerWelcome,
};

use super::{Farm, FarmEffect, FarmNotice, FinishedAttempt, WorkerKey};

const TIMEOUT: Duration = Duration::from_secs(6);

fn id(text: &str) -> ServerId {
    ServerId::new(text).unwrap()
}

fn service(text: &str) -> ServiceName {
    ServiceName::new(text).unwrap()
}

fn offer(text: &str) -> ServiceOffer {
    ServiceOffer { name: service(text), methods: Vec::new(), idempotent: Vec::new() }
}

fn attempt(job: &str, attempt: u32) -> Attempt {
    Attempt { job_id: JobId::new(job).unwrap(), attempt }
}

fn assignment(job: &str, of: &str, params: &str) -> JobOrder {
    JobOrder {
        call: false,
        attempt: attempt(job, 1),
        service: service(of),
        method: ServiceName::run(),
        params: Json::new(params).unwrap(),
        timeout: Duration::from_secs(60),
        output: Watch::No,
        files: None,
    }
}

fn query(user: &str) -> Body {
    Body::Query { user: Json::new(user).unwrap() }
}

/// A farm with a simplified node, which keeps track of replies and carries out the effects.
struct FarmHarness {
    farm: Farm,
    now: Time,
    seq: u64,
    /// The master that native workers report having last worked for.
    last_master: Option<mutirao_wire::RequestId>,
    /// The protocol number that native workers report.
    protocol: mutirao_wire::Protocol,
    /// Requests that the farm has neither answered nor dropped yet.
    pending_replies: BTreeSet<Reply>,
    /// The attempt finished by the most recent STATUS.
    ended: Option<(Attempt, ServerId, Outcome)>,
}

impl FarmHarness {
    fn new() -> FarmHarness {
        let farm = Farm::new(
            &Identity { server_id: id("master"), name: "m".to_owned() },
            &Config { timeout: TIMEOUT, ..Config::default() },
        );
        let last_master = mutirao_wire::RequestId::new("master");
        let protocol = mutirao_wire::Protocol::OWN;
        FarmHarness {
            farm,
            last_master,
            protocol,
            now: Time::ZERO,
            seq: 0,
            pending_replies: BTreeSet::new(),
            ended: None,
        }
    }

    fn reply(&mut self, link: u64) -> Reply {
        self.seq += 1;
        let reply = Reply { link: LinkId(link), id: None, seq: RequestSeq::new(self.seq) };
        self.pending_replies.insert(reply.clone());
        reply
    }

    /// The effects so far, without events and log lines.
    fn effects(&mut self) -> Vec<FarmEffect> {
        let all = self.all_effects();
        all.into_iter()
            .filter(|effect| {
                !matches!(
                    effect,
                    FarmEffect::Event { .. } | FarmEffect::Output(Output::Log { .. }) | FarmEffect::LogLimited { .. }
                )
            })
            .filter(|effect| {
                !matches!(
                    effect,
                    FarmEffect::Decision { .. }
                        | FarmEffect::Notice(FarmNotice::WorkerRemoved { .. })
                        | FarmEffect::Notice(FarmNotice::ThirdPartyJoined { .. })
                )
            })
            .collect()
    }

    fn all_effects(&mut self) -> Vec<FarmEffect> {
        self.farm.check_invariants();
        let effects: Vec<FarmEffect> = std::iter::from_fn(|| self.farm.poll_effect()).collect();
        for effect in &effects {
            if let FarmEffect::Answer { reply, .. } | FarmEffect::Unanswered { reply } = effect {
                assert!(self.pending_replies.remove(reply), "a reply came back twice, or was never given: {effect:?}");
            }
        }
        effects
    }

    fn wait(&mut self, time: Duration) {
        self.now = self.now + time;
        self.farm.tick(self.now);
        assert!(self.farm.deadline().is_none_or(|due| due > self.now), "something due was not done");
    }

    fn alive_from(&mut self, host: IpAddr, link: u64, worker: &str, owner: Option<&str>) {
        let reply = self.reply(link);
        let alive = WorkerAlive { worker: id(worker), owner: owner.map(str::to_owned), listens: None, native: None };
        self.farm.alive(reply, host, alive, self.now);
    }

    /// Sends an ALIVE from a third-party worker that gets no job.
    fn alive(&mut self, link: u64, worker: &str) -> Vec<FarmEffect> {
        self.alive_from(localhost(), link, worker, None);
        self.end()
    }

    fn end(&mut self) -> Vec<FarmEffect> {
        self.farm.end_of_input(self.now);
        self.effects()
    }

    fn request(&mut self, link: u64, worker: Option<&str>) {
        let reply = self.reply(link);
        self.farm.on_task_request(reply, localhost(), worker.map(id), self.now);
    }

    fn native(&mut self, link: u64, worker: &str, slots: u32, services: &[&str], jobs: &[Attempt]) -> Vec<FarmEffect> {
        let reply = Reply { link: LinkId(link), id: self.last_master.clone(), seq: RequestSeq::new(self.seq + 1) };
        self.seq += 1;
        self.pending_replies.insert(reply.clone());
        let services = services.iter().map(|text| offer(text)).collect();
        let reported = NativeWorker {
            protocol: self.protocol,
            name: format!("{worker}!"),
            resources: None,
            slots,
            services,
            jobs: jobs.to_vec(),
            epoch: None,
            loan_id: None,
        };
        let alive = WorkerAlive { worker: id(worker), owner: None, listens: None, native: Some(Box::new(reported)) };
        self.farm.alive(reply, localhost(), alive, self.now);
        self.effects()
    }

    fn status(&mut self, link: u64, worker: Option<&str>, attempt: Option<Attempt>, ok: bool) -> Vec<FarmEffect> {
        let reply = self.reply(link);
        let status =
            WorkerStatus { worker: worker.map(id), attempt, ok, result: None, detail: None, retry: true, cause: None };
        self.report(reply, status);
        self.effects()
    }

    /// Passes a STATUS to the farm and defers its ACK, like a node that is waiting for its disk.
    fn report(&mut self, reply: Reply, status: WorkerStatus) {
        self.ended = self.farm.on_status(reply, status, self.now).map(|FinishedAttempt { attempt, outcome, ack }| {
            let worker = ack.worker.clone();
            self.farm.defer_ack(attempt.clone(), ack);
            (attempt, worker, outcome)
        });
    }

    fn ended(&self) -> Vec<(&Attempt, &str, &Outcome)> {
        self.ended.iter().map(|(attempt, worker, outcome)| (attempt, worker.as_str(), outcome)).collect()
    }

    /// Picks a worker for this job and assigns it, as the node does.
    fn assign(&mut self, order: JobOrder) -> Option<WorkerKey> {
        self.farm.reindex_dirty();
        let worker = self.farm.pick(&order.service, &order.method)?;
        let order = Arc::new(order);
        if let Some(link) = self.farm.assign(worker, &order, self.now) {
            self.farm.out.send(link, Message::plain(Body::Job(order)));
        }
        Some(worker)
    }

    fn recorded(&mut self, job: &str) -> Vec<FarmEffect> {
        self.farm.on_recorded(&attempt(job, 1));
        self.effects()
    }

    fn closed(&mut self, link: u64) -> Vec<FarmEffect> {
        self.farm.on_link_closed(LinkId(link), self.now);
        self.effects()
    }

    fn view(&self, worker: &str) -> WorkerView {
        let (views, _) = self.farm.view(None, self.now);
        views.into_iter().find(|view| view.worker == id(worker)).expect("it is known")
    }
}

fn localhost() -> IpAddr {
    IpAddr::V4(Ipv4Addr::LOCALHOST)
}

/// All answers and messages in order, with `None` for a request that was dropped without an answer.
fn sent_bodies(effects: &[FarmEffect]) -> Vec<Option<&Body>> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            FarmEffect::Answer { body, .. } => Some(Some(body)),
            FarmEffect::Output(Output::Send { message, .. }) => Some(Some(&message.body)),
            FarmEffect::Unanswered { .. } => Some(None),
            _ => None,
        })
        .collect()
}

fn lost(effects: &[FarmEffect]) -> Vec<&Attempt> {
    effects
        .iter()
        .filter_map(|effect| match effect {
            FarmEffect::Notice(FarmNotice::Lost { attempt, .. }) => Some(attempt),
            _ => None,
        })
        .collect()
}

fn is_ack(body: Option<&Body>) -> bool {
    matches!(body, Some(Body::StatusAck(_)))
}
