//! CALL, BROADCAST and REDIRECT: finds nodes and workers that can serve a call, and asks them.

use mutirao_farm::calls::{CallKey, Candidate, Notice, Place};
use mutirao_peers::registry::ThirdPartyTarget;
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::requests::Request;
use mutirao_state_machine::{LinkId, Outcome, Output, Run};
use mutirao_wire::inner_call::Withdrawal;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, Broadcast, Call, ErrorAnswer, ErrorCode, INSTANCES_PAGE, Instance, JobOrder, MAX_HOPS, Message,
    Place as Where, Redirect, RequestId, Role, ServiceName, ServiceOffer, Status, Watch,
};

use super::loopback::why_closed;
use super::subjects::Caller;

/// A hot node redirects clients only to a peer whose score is lower by this much, in thousandths. Below that, the extra
/// hop costs more than it saves.
const REALLY_BETTER: u64 = 10_000;

const WITHHELD: &str = "not called: a master that is open to other machines does not pass commands to it";

impl Caller<'_> {
    pub(super) fn call(&mut self, reply: Reply, call: Call, now: Time) {
        if let Some(redirect) = self.redirect_call(&reply, &call) {
            return self.comm.reply(&reply, Body::Redirect(Box::new(redirect)));
        }
        let candidates = self.candidates(&call);
        let mut missing = String::new();
        if candidates.is_empty() {
            let Call { service, method, .. } = &call;
            let mut offers = self.own.offers.iter().cloned().chain(self.farm.offers());
            let what = match offers.any(|offer| offer.name == *service) {
                true => format!("the method `{method}` of `{service}`"),
                false => format!("the service `{service}`"),
            };
            missing = format!("no node or worker that is ALIVE offers {what}; CALL without fields lists what there is");
        }
        self.calls.begin(reply, call, candidates, missing, now);
    }

    pub(super) fn broadcast(&mut self, reply: Reply, request: &Broadcast, now: Time) {
        let call = request.call();
        let mut targets = Vec::new();
        if request.role != Some(Role::Worker) && offers(&self.own.offers, &call).is_some() {
            targets.push((self.own.identity.server_id.clone(), Ok(Place::Here)));
        }
        if request.role != Some(Role::Master) {
            let workers = self.farm.offering(&call.service, &call.method);
            targets.extend(workers.into_iter().map(|(worker, server_id)| (server_id, Ok(Place::Worker(worker)))));
        }
        if !request.local {
            // All peers are asked, because the services in their last heartbeat may be out of date.
            let alive = self.registry.masters();
            let peers = self.members().entries(now).into_iter();
            let masters = peers.filter(|peer| peer.role == Some(Role::Master) && peer.status != Status::Left);
            for server_id in masters.filter_map(|peer| peer.server_id) {
                let distant = self.members().distant(&server_id);
                let place = match alive.iter().find(|peer| peer.presence.server_id == server_id) {
                    Some(peer) if !self.directory().withholds(&call, peer.link) => Ok(Place::Peer(peer.link)),
                    Some(_) => Err(WITHHELD),
                    None => match distant {
                        Some(_) if self.directory().withholds_from_distant(&call) => Err(WITHHELD),
                        Some(profile) => Ok(Place::Distant(Box::new(profile.address.clone()))),
                        None => Err("not called: this master and its workers cannot be reached"),
                    },
                };
                targets.push((server_id, place));
            }
        }
        self.calls.broadcast(reply, request, targets, now);
    }

    /// The peer to which a hot node redirects this call instead of serving it.
    fn redirect_call(&self, reply: &Reply, call: &Call) -> Option<Redirect> {
        if !(self.load.is_hot() || self.availability().is_retiring()) || call.hops >= MAX_HOPS {
            return None;
        }
        let mut others = self.availability().masters_in_service().filter(|other| {
            offers(&other.presence.services, call).is_some() && self.comm.can_reach(reply.link, other.address)
        });
        if self.availability().is_retiring() {
            // `system` tells about the node that is asked, and peers do not announce it.
            let other = others.next()?;
            return Some(self.availability().redirect_to(&other, "CALL", call.hops));
        }
        let own = self.load.score();
        let better = others.find(|other| other.score.0 + REALLY_BETTER <= own.0)?;
        let reason = format!("CPU above {} % here", self.load.config().cpu_threshold.get() / 10);
        Some(Redirect { task: "CALL".to_owned(), target: better.address.clone(), hops: call.hops + 1, reason })
    }

    /// Answers where a new client should connect.
    pub(super) fn where_to(&mut self, reply: &Reply, hops: u32) {
        let busy = self.load.is_hot() || self.load.report().saturated;
        let can_reach = |address: &_| self.comm.can_reach(reply.link, address);
        let better = if hops < MAX_HOPS { self.availability().better_master(self.load, can_reach) } else { None };
        let native = better.map(|other| (other.score, other.address, other.presence.name.as_str()));
        let third_party = if hops < MAX_HOPS { self.better_third_party(reply.link) } else { None };
        let best = native.into_iter().chain(third_party.map(|other| (other.score, other.address, other.name))).min();
        let redirect = match best {
            Some((_, address, name)) => {
                let reason = match self.availability().is_retiring() {
                    true => format!("this master is {}", self.availability().state_word()),
                    false => format!("{name} is less busy"),
                };
                Redirect { task: "REDIRECT".to_owned(), target: address.clone(), hops: hops + 1, reason }
            }
            None => {
                let reason = match self.availability().better_master(self.load, |address| !can_reach(address)) {
                    Some(closed) => why_closed(&closed.presence.name),
                    None if busy => "no neighbour is less busy".to_owned(),
                    None => "this node is not busy".to_owned(),
                };
                let target = self.directory().address_on(reply.link);
                Redirect { task: "REDIRECT".to_owned(), target, hops, reason }
            }
        };
        self.comm.reply(reply, Body::Redirect(Box::new(redirect)));
    }

    /// The third-party peer to which the client on this link should go. Anybody may run one, so a master with a secret
    /// names none: its clients would show their tokens there.
    fn better_third_party(&self, link: LinkId) -> Option<ThirdPartyTarget<'_>> {
        if self.own.protected {
            return None;
        }
        let is_remote = self.comm.host_for_remote(link).is_some();
        self.registry.third_party_targets().into_iter().find(|other| {
            // Nothing tells whether a program that is called on loopback also listens on the network.
            let is_reachable = !is_remote || !other.address.is_loopback();
            is_reachable && (self.availability().is_retiring() || self.load.yields_to(other.score))
        })
    }

    /// Everybody who can serve a call: first this node, then its workers, then its peers by score. If none of them can,
    /// the masters that only gossip knows.
    pub(super) fn candidates(&self, call: &Call) -> Vec<Candidate> {
        let mut found = Vec::new();
        if let Some(idempotent) = offers(&self.own.offers, call) {
            let server_id = self.own.identity.server_id.clone();
            found.push(Candidate { server_id, at: Place::Here, idempotent });
        }
        for (worker, server_id) in self.farm.call_candidates(&call.service, &call.method) {
            let idempotent = self.farm.is_idempotent(worker, &call.service, &call.method);
            found.push(Candidate { server_id, at: Place::Worker(worker), idempotent });
        }
        if call.hops < MAX_HOPS {
            for neighbour in self.availability().masters_in_service() {
                if let Some(idempotent) = offers(&neighbour.presence.services, call)
                    && !self.directory().withholds(call, neighbour.link)
                {
                    let server_id = neighbour.presence.server_id.clone();
                    found.push(Candidate { server_id, at: Place::Peer(neighbour.link), idempotent });
                }
            }
            if found.is_empty() {
                return self.distant_candidates(call);
            }
        }
        found
    }

    /// Answers a CALL without fields: lists who offers which service.
    pub(super) fn list_instances(&mut self, reply: &Reply) {
        let here = Instance {
            server_id: self.own.identity.server_id.clone(),
            name: self.own.identity.name.clone(),
            place: Where::Here,
            services: self.own.offers.clone(),
        };
        let peers = self.registry.masters().into_iter().map(|neighbour| Instance {
            server_id: neighbour.presence.server_id.clone(),
            name: neighbour.presence.name.clone(),
            place: Where::Peer,
            services: neighbour.presence.services.clone(),
        });
        let mut instances: Vec<Instance> = std::iter::once(here).chain(self.farm.instances()).chain(peers).collect();
        instances.truncate(INSTANCES_PAGE);
        let server_id = self.own.identity.server_id.clone();
        self.comm.reply(reply, Body::CallsAnswer { server_id, instances });
    }

    /// Handles a peer's answer to a call that was passed on to it.
    pub(super) fn call_answered(&mut self, id: Option<&RequestId>, body: Body, now: Time) {
        let Some(call) = id.and_then(|id| CallKey::of_id(id.as_str())) else { return };
        match body {
            Body::CallAnswer(answer) => {
                self.calls.ended(call, Some(answer.served_by), Outcome::Ok(answer.result), now);
            }
            Body::BroadcastAnswer(answer) => self.calls.gathered(call, *answer),
            Body::Redirect(redirect) => {
                let detail = format!("it is busy and sends calls on to {}", redirect.target);
                self.calls.refused(call, ErrorAnswer::new("CALL", ErrorCode::Busy, detail), now);
            }
            Body::Error(error) => match error.code {
                ErrorCode::Failed => {
                    let detail = error.detail;
                    let retry = error.retry;
                    self.calls.ended(call, None, Outcome::Failed { detail, result: None, retry }, now);
                }
                ErrorCode::TimedOut | ErrorCode::Lost => self.calls.lost(call, &error.detail, now),
                _ => self.calls.refused(call, *error, now),
            },
            _ => {}
        }
    }

    pub(super) fn on_calls(&mut self, notice: Notice, now: Time) {
        match notice {
            Notice::Try { call, at, request } => self.try_call(call, &at, request, now),
            Notice::Pass { call, at, request } => self.pass_to(&at, call, Body::Broadcast(Box::new(request)), now),
            Notice::Stop { call, at } => match at {
                Place::Here => self.comm.outputs.push_back(Output::StopRun { run: call.run() }),
                Place::Worker(_) => self.farm.call_stop(&call.job_id()),
                Place::Peer(link) if call.depth() > 0 => {
                    let body = Body::Withdrawal(Box::new(Withdrawal { withdraw: true }));
                    self.comm.send(link, Message { id: RequestId::new(call.id()), body });
                }
                // The peer stops the call by itself at the same deadline.
                Place::Peer(_) => {}
                Place::Distant(_) => self.distant_calls.cancel(|key| *key == call),
            },
        }
    }

    fn try_call(&mut self, call: CallKey, at: &Place, request: Call, now: Time) {
        let Call { service, method, params, timeout, hops, .. } = request;
        match *at {
            Place::Here => {
                let run = call.run();
                let run = Run { run, service, method, params, timeout, attempt: None, output: Watch::No };
                self.comm.outputs.push_back(Output::Start(Box::new(run)));
            }
            Place::Worker(worker) => {
                let attempt = Attempt { job_id: call.job_id(), attempt: 1 };
                let order = JobOrder { attempt, call: true, service, method, params, timeout, output: Watch::No };
                if !self.farm.call(worker, order, now) {
                    let error =
                        ErrorAnswer::new("CALL", ErrorCode::NoService, "that worker is gone or has too many calls");
                    self.calls.refused(call, error, now);
                }
            }
            Place::Peer(_) | Place::Distant(_) => {
                // This node knows all masters, so a distant one need not look further.
                let hops = if matches!(at, Place::Peer(_)) { hops + 1 } else { MAX_HOPS };
                let request = Call { service, method, params, timeout, hops, ignored: None };
                self.pass_to(at, call, self.passed_on(call, request), now);
            }
        }
    }

    /// Sends a call or a broadcast to another master.
    fn pass_to(&mut self, master: &Place, call: CallKey, body: Body, now: Time) {
        let message = Message { id: RequestId::new(call.id()), body };
        match master {
            Place::Peer(link) => self.comm.send(*link, message),
            Place::Distant(address) => self.distant_calls.send((**address).clone(), Request::new(message, call), now),
            Place::Here | Place::Worker(_) => unreachable!("only masters are asked with these messages"),
        }
    }
}

/// Whether one of these services serves the call. If so, whether the call is idempotent.
fn offers(services: &[ServiceOffer], call: &Call) -> Option<bool> {
    let service: &ServiceName = &call.service;
    let method: &ServiceName = &call.method;
    let offer = services.iter().find(|offer| offer.name == *service && offer.has(method))?;
    Some(offer.idempotent.contains(method))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use mutirao_state_machine::{Config, Identity, Input, LinkId, LoadConfig, LoadSample, Outcome, QueueConfig};
    use mutirao_wire::{
        CallAnswer, Durability, GroupPresence, HeartbeatAnswer, Json, LoadReport, Permille, Presence, Role, ServerId,
        Submit,
    };

    use super::*;
    use crate::node::Node;

    fn id(text: &str) -> ServerId {
        ServerId::new(text).unwrap()
    }

    fn name(text: &str) -> ServiceName {
        ServiceName::new(text).unwrap()
    }

    fn at(ms: u64) -> Time {
        Time::ZERO + Duration::from_millis(ms)
    }

    fn call(service: &str, hops: u32) -> Body {
        let service = name(service);
        let method = ServiceName::run();
        Body::Call(Box::new(Call {
            service,
            method,
            params: Json::null(),
            timeout: Duration::from_secs(1),
            hops,
            ignored: None,
        }))
    }

    fn broadcast(service: &str) -> Body {
        mutirao_wire::decode(format!(r#"{{"TASK":"BROADCAST","SERVICE":"{service}"}}"#).as_bytes()).unwrap().body
    }

    const CLIENT: LinkId = LinkId(2);

    /// A master with one ALIVE peer that offers `far`, and its outputs.
    struct Pair {
        node: Node,
        peer: LinkId,
        now: Time,
    }

    impl Pair {
        fn new(peer_cpu: u64) -> Pair {
            let config = Config {
                peers: vec!["10.0.0.2:9101".parse().unwrap()],
                queue: QueueConfig { durability: Durability::Memory, ..QueueConfig::default() },
                load: LoadConfig { capacity: 1, release: 1, hold: Duration::ZERO, ..LoadConfig::default() },
                ..Config::default()
            };
            let identity = Identity { server_id: id("me"), name: "me".to_owned() };
            let mut node = Node::new(config, identity, 1, at(0)).unwrap();
            let local = SocketAddr::from(([10, 0, 0, 1], 9101));
            let remote = SocketAddr::from(([10, 0, 0, 2], 9101));
            node.handle(Input::Tick, at(0));
            let opened = |output| match output {
                Output::Open { link, .. } => Some(link),
                _ => None,
            };
            let peer = std::iter::from_fn(|| node.poll_output()).find_map(opened).expect("it calls its peer");
            node.handle(Input::LinkOpened { link: peer, local, remote }, at(0));
            let asked = |output| match output {
                Output::Send { message, .. } => message.id,
                _ => None,
            };
            let sequence = std::iter::from_fn(|| node.poll_output()).find_map(asked).expect("it asks its peer");
            let offer = |text| ServiceOffer { name: name(text), methods: Vec::new(), idempotent: Vec::new() };
            let presence = Presence {
                server_id: id("peer"),
                name: "peer".to_owned(),
                address: "10.0.0.2:9101".parse().unwrap(),
                role: Role::Master,
                group: "default".to_owned(),
                group_presence: GroupPresence::default(),
                load: LoadReport { cpu: Permille::new(peer_cpu), ..LoadReport::default() },
                services: vec![offer("far"), offer("both")],
            };
            let answer = HeartbeatAnswer { server_id: id("peer"), presence: Some(Box::new(presence)) };
            let message = Message { id: Some(sequence), body: Body::HeartbeatAnswer(answer) };
            node.handle(Input::Message { link: peer, message }, at(1));
            node.handle(Input::LinkOpened { link: CLIENT, local, remote }, at(1));
            node.handle(Input::Offers(vec![offer("both"), offer("system")]), at(1));
            while node.poll_output().is_some() {}
            Pair { node, peer, now: at(1) }
        }

        fn hot(mut self) -> Pair {
            for _ in 0..20 {
                let sample = LoadSample { cpu: Permille::new(950), memory: Permille::new(0) };
                self.node.handle(Input::LoadSample(sample), self.now);
            }
            assert!(self.node.load().hot);
            while self.node.poll_output().is_some() {}
            self
        }

        fn give(&mut self, link: LinkId, message: Message) -> Vec<Output> {
            self.node.handle(Input::Message { link, message }, self.now);
            let waits = |output: &Output| !matches!(output, Output::Event(_) | Output::Log { .. });
            std::iter::from_fn(|| self.node.poll_output()).filter(waits).collect()
        }

        fn ask(&mut self, body: Body) -> Vec<Output> {
            // Answers to requests with an ID do not wait for others.
            self.give(CLIENT, Message { id: RequestId::new("q"), body })
        }
    }

    fn answer(outputs: &[Output]) -> &Body {
        match outputs {
            [Output::Send { link: CLIENT, message }] => &message.body,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn who_was_called_gives_no_work_on_that_link() {
        let mut pair = Pair::new(0);
        let submit = Submit::new(name("both"), ServiceName::run(), Json::null());
        for body in [call("both", 0), broadcast("both"), Body::Submit(Box::new(submit))] {
            let peer = pair.peer;
            let outputs = pair.give(peer, Message { id: RequestId::new("q"), body });
            let [Output::Send { link, message }] = outputs.as_slice() else { panic!("{outputs:?}") };
            assert!(*link == peer && matches!(&message.body, Body::Error(error) if error.code == ErrorCode::NotNative));
        }
    }

    #[test]
    fn a_call_goes_to_this_node_first_and_else_to_a_peer_that_offers_it() {
        let mut pair = Pair::new(0);
        assert!(matches!(pair.ask(call("both", 0)).as_slice(), [Output::Start(run)] if run.service == name("both")));
        let peer = pair.peer;
        let outputs = pair.ask(call("far", 0));
        let [Output::Send { link, message }] = outputs.as_slice() else { panic!("{outputs:?}") };
        let Body::Call(passed_on) = &message.body else { panic!("{message:?}") };
        assert_eq!((*link, passed_on.hops), (peer, 1));
        let result =
            Body::CallAnswer(Box::new(CallAnswer { result: Json::string("x"), served_by: id("w"), reason: None }));
        let outputs = pair.give(peer, Message { id: message.id.clone(), body: result });
        let Body::CallAnswer(answered) = answer(&outputs) else { panic!("{outputs:?}") };
        assert_eq!((answered.result.as_str(), &answered.served_by), ("\"x\"", &id("w")));
    }

    #[test]
    fn at_three_hops_a_call_goes_no_further() {
        let mut pair = Pair::new(0);
        let outputs = pair.ask(call("far", MAX_HOPS));
        assert!(matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::NoService), "{outputs:?}");
        let mut hot = Pair::new(0).hot();
        assert!(matches!(hot.ask(call("both", MAX_HOPS)).as_slice(), [Output::Start(_)]), "it serves");
    }

    #[test]
    fn a_hot_node_redirects_calls_to_a_peer_that_is_really_better() {
        let mut pair = Pair::new(100).hot();
        let outputs = pair.ask(call("both", 1));
        let Body::Redirect(redirect) = answer(&outputs) else { panic!("{outputs:?}") };
        assert_eq!(
            (redirect.task.as_str(), redirect.target.to_string().as_str(), redirect.hops),
            ("CALL", "10.0.0.2:9101", 2)
        );
        let mut alike = Pair::new(900).hot();
        assert!(matches!(alike.ask(call("both", 0)).as_slice(), [Output::Start(_)]), "a little better is not enough");
        let mut other = Pair::new(100).hot();
        assert!(matches!(other.ask(call("system", 0)).as_slice(), [Output::Start(_)]), "the peer does not offer it");
    }

    #[test]
    fn a_bare_redirect_names_this_node_until_a_peer_is_better() {
        let ask = |pair: &mut Pair| match answer(&pair.ask(Body::WhereTo { hops: 0 })) {
            Body::Redirect(redirect) => (redirect.target.to_string(), redirect.hops),
            other => panic!("{other:?}"),
        };
        assert_eq!(ask(&mut Pair::new(100)), ("10.0.0.1:9101".to_owned(), 0));
        assert_eq!(ask(&mut Pair::new(100).hot()), ("10.0.0.2:9101".to_owned(), 1));
    }

    #[test]
    fn submit_is_redirected_only_for_who_follows_after_five_seconds_of_saturation() {
        let submit = |follow| {
            let body = Submit { follow, ..Submit::new(name("nobody"), ServiceName::run(), Json::null()) };
            Body::Submit(Box::new(body))
        };
        let mut pair = Pair::new(100);
        for _ in 0..3 {
            assert!(matches!(answer(&pair.ask(submit(true))), Body::JobAnswer(_)), "it is not saturated yet");
        }
        pair.node.handle(Input::Tick, pair.now);
        assert!(pair.node.load().load.saturated);
        while pair.node.poll_output().is_some() {}
        let outputs = pair.ask(Body::WhereTo { hops: 0 });
        assert!(matches!(answer(&outputs), Body::Redirect(redirect) if redirect.hops == 1), "whatever the peer's CPU");
        pair.now = at(5000);
        assert!(matches!(answer(&pair.ask(submit(true))), Body::JobAnswer(_)), "not for five seconds yet");
        pair.now = at(5002);
        assert!(matches!(answer(&pair.ask(submit(false))), Body::JobAnswer(_)), "it does not follow");
        let outputs = pair.ask(submit(true));
        assert!(matches!(answer(&outputs), Body::Redirect(redirect) if redirect.hops == 1), "{outputs:?}");
    }

    #[test]
    fn a_call_that_a_peer_refuses_is_answered_with_its_words_and_one_whose_link_breaks_is_lost() {
        let mut pair = Pair::new(0);
        let peer = pair.peer;
        let asked = |outputs: Vec<Output>| match outputs.as_slice() {
            [Output::Send { message, .. }] => message.id.clone(),
            other => panic!("{other:?}"),
        };
        let id = asked(pair.ask(call("far", 0)));
        let busy = Body::Error(Box::new(ErrorAnswer::new("CALL", ErrorCode::Busy, "full")));
        let outputs = pair.give(peer, Message { id, body: busy });
        assert!(matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::Busy && error.retry));
        asked(pair.ask(call("far", 0)));
        pair.node.handle(Input::LinkClosed { link: peer, reason: "cut".to_owned() }, pair.now);
        let outputs: Vec<Output> = std::iter::from_fn(|| pair.node.poll_output())
            .filter(|output| matches!(output, Output::Send { link: CLIENT, .. }))
            .collect();
        assert!(matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::Lost && !error.retry));
    }

    #[test]
    fn a_run_that_fails_here_is_an_error_of_the_service() {
        let mut pair = Pair::new(0);
        let outputs = pair.ask(call("both", 0));
        let [Output::Start(run)] = outputs.as_slice() else { panic!("{outputs:?}") };
        let outcome = Outcome::Failed { detail: "no".to_owned(), result: None, retry: false };
        pair.node.handle(Input::Finished { run: run.run, outcome }, pair.now);
        let outputs: Vec<Output> = std::iter::from_fn(|| pair.node.poll_output())
            .filter(|output| matches!(output, Output::Send { .. }))
            .collect();
        assert!(
            matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::Failed && error.detail == "no")
        );
    }
}
