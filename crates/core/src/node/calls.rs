//! Handles CALL and BROADCAST: finds the nodes and workers that can serve a call, and sends it to them.

use mutirao_farm::calls::{CallCandidate, CallKey, CallNotice, CallRoute};
use mutirao_state_machine::links::Reply;
use mutirao_state_machine::requests::OutboundRequest;
use mutirao_state_machine::{Outcome, Output, Run};
use mutirao_wire::cause::Cause;
use mutirao_wire::inner_call::CallWithdrawal;
use mutirao_wire::time::Time;
use mutirao_wire::{
    Attempt, Body, Broadcast, Call, ErrorAnswer, ErrorCode, INSTANCES_PAGE, Instance, JobOrder, MAX_HOPS, Message,
    Place as Where, Redirect, RequestId, Role, ServiceName, ServiceOffer, Watch,
};

use super::subjects::CallHandler;

/// A node under high CPU load redirects clients only to a peer whose load score is lower by at least this many
/// thousandths of a point. For a smaller difference, the extra hop costs more than it saves.
const MIN_SCORE_ADVANTAGE: u64 = 10_000;

const NOT_FORWARDED_REASON: &str = "not called: the master is open to other machines, or this peer belongs to \
    another account, so for safety it does not forward commands to this peer";

impl CallHandler<'_> {
    pub(super) fn call(&mut self, reply: Reply, call: Call, now: Time) {
        if let Some(redirect) = self.redirect_call(&reply, &call) {
            return self.outbox.reply(&reply, Body::Redirect(Box::new(redirect)));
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
            missing = format!("no connected node or worker offers {what}; `mutirao call` lists the available services");
        }
        self.calls.begin(reply, call, candidates, missing, now);
    }

    pub(super) fn broadcast(&mut self, reply: Reply, request: &Broadcast, now: Time) {
        let call = request.call();
        let mut targets = Vec::new();
        if request.role != Some(Role::Worker) && offered_idempotency(&self.own.offers, &call).is_some() {
            targets.push((self.own.identity.server_id.clone(), Ok(CallRoute::Local)));
        }
        if request.role != Some(Role::Master) {
            let workers = self.farm.offering(&call.service, &call.method);
            targets.extend(workers.into_iter().map(|(worker, server_id)| (server_id, Ok(CallRoute::Worker(worker)))));
        }
        if !request.local {
            // All peers are asked, because the services in their last heartbeat may be out of date.
            let alive = self.registry.masters();
            let peers = self.members().entries(now).into_iter();
            let masters = peers.filter(|peer| peer.role == Some(Role::Master) && !peer.stopped_cleanly);
            for server_id in masters.filter_map(|peer| peer.server_id) {
                let distant = self.members().distant(&server_id);
                let route = match alive.iter().find(|peer| peer.presence.server_id == server_id) {
                    Some(peer) if !self.directory().must_not_forward(&call, peer.link) => {
                        Ok(CallRoute::Peer(peer.link))
                    }
                    Some(_) => Err(NOT_FORWARDED_REASON),
                    None => match distant {
                        Some(_) if self.directory().must_not_forward_to_distant(&call) => Err(NOT_FORWARDED_REASON),
                        Some(profile) => Ok(CallRoute::Distant(Box::new(profile.address.clone()))),
                        None => Err("not called: that master is unreachable, and so are its workers"),
                    },
                };
                targets.push((server_id, route));
            }
        }
        self.calls.broadcast(reply, request, targets, now);
    }

    /// Redirects a call to a peer if this node is under high CPU load or retiring.
    fn redirect_call(&self, reply: &Reply, call: &Call) -> Option<Redirect> {
        if !(self.load.is_hot() || self.availability().is_retiring()) || call.hops >= MAX_HOPS {
            return None;
        }
        let mut others = self.availability().masters_in_service().filter(|other| {
            offered_idempotency(&other.presence.services, call).is_some()
                && self.outbox.can_reach(reply.link, other.address)
        });
        if self.availability().is_retiring() {
            // Calls of `system` are never redirected: that service describes the node that is asked, and peers do not
            // advertise it.
            let other = others.next()?;
            return Some(self.availability().redirect_to(&other, "CALL", call.hops));
        }
        let own = self.load.score();
        let better = others.find(|other| other.score.0 + MIN_SCORE_ADVANTAGE <= own.0)?;
        let reason = format!("CPU above {} % here", self.load.config().cpu_threshold.get() / 10);
        Some(Redirect { task: "CALL".to_owned(), target: better.address.clone(), hops: call.hops + 1, reason })
    }

    /// The instances that can serve a call: this node, then its workers, then its peers by score. If there are none,
    /// the masters known only through gossip.
    pub(super) fn candidates(&self, call: &Call) -> Vec<CallCandidate> {
        let mut found = Vec::new();
        if let Some(idempotent) = offered_idempotency(&self.own.offers, call) {
            let server_id = self.own.identity.server_id.clone();
            found.push(CallCandidate { server_id, route: CallRoute::Local, idempotent });
        }
        for (worker, server_id) in self.farm.call_candidates(&call.service, &call.method) {
            let idempotent = self.farm.is_idempotent(worker, &call.service, &call.method);
            found.push(CallCandidate { server_id, route: CallRoute::Worker(worker), idempotent });
        }
        if call.hops < MAX_HOPS {
            for neighbour in self.availability().masters_in_service() {
                if let Some(idempotent) = offered_idempotency(&neighbour.presence.services, call)
                    && !self.directory().must_not_forward(call, neighbour.link)
                {
                    let server_id = neighbour.presence.server_id.clone();
                    found.push(CallCandidate { server_id, route: CallRoute::Peer(neighbour.link), idempotent });
                }
            }
            if found.is_empty() {
                return self.distant_candidates(call);
            }
        }
        found
    }

    /// Answers a CALL without fields by listing the available instances and their services.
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
        self.outbox.reply(reply, Body::CallsAnswer { server_id, instances });
    }

    /// Handles a peer's answer to a forwarded call.
    pub(super) fn on_call_answer(&mut self, id: Option<&RequestId>, body: Body, now: Time) {
        let Some(call) = id.and_then(|id| CallKey::from_request_id(id.as_str())) else { return };
        match body {
            Body::CallAnswer(answer) => {
                self.calls.on_result(call, Some(answer.served_by), Outcome::Ok(answer.result), now);
            }
            Body::BroadcastAnswer(answer) => self.calls.on_peer_results(call, *answer),
            Body::Redirect(redirect) => {
                let detail = format!("the node is busy and redirects calls to {}", redirect.target);
                self.calls.on_refusal(call, ErrorAnswer::new("CALL", ErrorCode::Busy, detail), now);
            }
            Body::Error(error) => match error.code {
                ErrorCode::Failed => {
                    let detail = error.detail;
                    let retry = error.retry;
                    self.calls.on_result(
                        call,
                        None,
                        Outcome::Failed { detail, result: None, retry, cause: Cause::Other },
                        now,
                    );
                }
                ErrorCode::TimedOut | ErrorCode::Lost => self.calls.on_lost(call, &error.detail, now),
                _ => self.calls.on_refusal(call, *error, now),
            },
            _ => {}
        }
    }

    pub(super) fn on_calls(&mut self, notice: CallNotice, now: Time) {
        match notice {
            CallNotice::Dispatch { call, route, request } => self.dispatch_call(call, &route, request, now),
            CallNotice::Forward { call, route, request } => {
                self.forward_to(&route, call, Body::Broadcast(Box::new(request)), now)
            }
            CallNotice::Stop { call, route } => match route {
                CallRoute::Local => self.outbox.outputs.push_back(Output::StopRun { run: call.run_id() }),
                CallRoute::Worker(_) => self.farm.stop_call(&call.job_id()),
                CallRoute::Peer(link) if call.depth() > 0 => {
                    let body = Body::Withdrawal(Box::new(CallWithdrawal { withdraw: true }));
                    self.outbox.send(link, Message { id: RequestId::new(call.request_id()), body });
                }
                // The peer stops the call by itself at the same deadline, so it needs no message.
                CallRoute::Peer(_) => {}
                CallRoute::Distant(_) => self.distant_calls.cancel(|key| *key == call),
            },
        }
    }

    fn dispatch_call(&mut self, call: CallKey, at: &CallRoute, request: Call, now: Time) {
        let Call { service, method, params, timeout, hops, .. } = request;
        match *at {
            CallRoute::Local => {
                let run = call.run_id();
                let run = Run { run, service, method, params, timeout, attempt: None, output: Watch::No, files: None };
                self.outbox.outputs.push_back(Output::Start(Box::new(run)));
            }
            CallRoute::Worker(worker) => {
                let attempt = Attempt { job_id: call.job_id(), attempt: 1 };
                let order =
                    JobOrder { attempt, call: true, service, method, params, timeout, output: Watch::No, files: None };
                if !self.farm.call(worker, order, now) {
                    let error = ErrorAnswer::new(
                        "CALL",
                        ErrorCode::NoService,
                        "not called: the chosen worker is disconnected or has too many calls; try again later",
                    );
                    self.calls.on_refusal(call, error, now);
                }
            }
            CallRoute::Peer(_) | CallRoute::Distant(_) => {
                // If the target is a master known only through gossip, use up the hop count so that it does not forward
                // the call. This node already knows all the masters that it could try.
                let hops = if matches!(at, CallRoute::Peer(_)) { hops + 1 } else { MAX_HOPS };
                let request = Call { service, method, params, timeout, hops, ignored: None };
                self.forward_to(at, call, self.forwarded_request(call, request), now);
            }
        }
    }

    /// Sends a call or a broadcast to another master.
    fn forward_to(&mut self, master: &CallRoute, call: CallKey, body: Body, now: Time) {
        let message = Message { id: RequestId::new(call.request_id()), body };
        match master {
            CallRoute::Peer(link) => self.outbox.send(*link, message),
            CallRoute::Distant(address) => {
                self.distant_calls.send((**address).clone(), OutboundRequest::new(message, call), now)
            }
            CallRoute::Local | CallRoute::Worker(_) => unreachable!("only masters are asked with these messages"),
        }
    }
}

/// `None` if none of these services can serve the call; otherwise, whether the call is idempotent.
fn offered_idempotency(services: &[ServiceOffer], call: &Call) -> Option<bool> {
    let service: &ServiceName = &call.service;
    let method: &ServiceName = &call.method;
    let offer = services.iter().find(|offer| offer.name == *service && offer.has(method))?;
    Some(offer.idempotent.contains(method))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::time::Duration;

    use crate::Input;
    use mutirao_state_machine::{Config, Identity, LinkId, LoadConfig, LoadSample, Outcome, QueueConfig};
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

    /// A test master with one live peer, which offers the service `far`.
    struct MasterWithPeer {
        node: Node,
        peer: LinkId,
        now: Time,
    }

    impl MasterWithPeer {
        fn new(peer_cpu: u64) -> MasterWithPeer {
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
            let answer = HeartbeatAnswer { server_id: id("peer"), presence: Some(Box::new(presence)), details: None };
            let message = Message { id: Some(sequence), body: Body::HeartbeatAnswer(answer) };
            node.handle(Input::Message { link: peer, message }, at(1));
            node.handle(Input::LinkOpened { link: CLIENT, local, remote }, at(1));
            node.handle(Input::Offers(vec![offer("both"), offer("system")]), at(1));
            while node.poll_output().is_some() {}
            MasterWithPeer { node, peer, now: at(1) }
        }

        fn hot(mut self) -> MasterWithPeer {
            for _ in 0..20 {
                let sample = LoadSample { cpu: Permille::new(950), memory: Permille::new(0) };
                self.node.handle(Input::LoadSample(sample), self.now);
            }
            assert!(self.node.load().hot);
            while self.node.poll_output().is_some() {}
            self
        }

        fn receive(&mut self, link: LinkId, message: Message) -> Vec<Output> {
            self.node.handle(Input::Message { link, message }, self.now);
            let waits = |output: &Output| !matches!(output, Output::Event(_) | Output::Log { .. });
            std::iter::from_fn(|| self.node.poll_output()).filter(waits).collect()
        }

        fn ask(&mut self, body: Body) -> Vec<Output> {
            // Give the request an ID, so that it can be answered out of order.
            self.receive(CLIENT, Message { id: RequestId::new("q"), body })
        }
    }

    fn answer(outputs: &[Output]) -> &Body {
        match outputs {
            [Output::Send { link: CLIENT, message }] => &message.body,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn work_is_refused_on_an_outbound_link() {
        let mut fixture = MasterWithPeer::new(0);
        let submit = Submit::new(name("both"), ServiceName::run(), Json::null());
        for body in [call("both", 0), broadcast("both"), Body::from(submit)] {
            let peer = fixture.peer;
            let outputs = fixture.receive(peer, Message { id: RequestId::new("q"), body });
            let [Output::Send { link, message }] = outputs.as_slice() else { panic!("{outputs:?}") };
            assert!(*link == peer && matches!(&message.body, Body::Error(error) if error.code == ErrorCode::NotNative));
        }
    }

    #[test]
    fn a_call_goes_to_this_node_first_and_else_to_a_peer_that_offers_it() {
        let mut fixture = MasterWithPeer::new(0);
        assert!(matches!(fixture.ask(call("both", 0)).as_slice(), [Output::Start(run)] if run.service == name("both")));
        let peer = fixture.peer;
        let outputs = fixture.ask(call("far", 0));
        let [Output::Send { link, message }] = outputs.as_slice() else { panic!("{outputs:?}") };
        let Body::Call(passed_on) = &message.body else { panic!("{message:?}") };
        assert_eq!((*link, passed_on.hops), (peer, 1));
        let result =
            Body::CallAnswer(Box::new(CallAnswer { result: Json::string("x"), served_by: id("w"), reason: None }));
        let outputs = fixture.receive(peer, Message { id: message.id.clone(), body: result });
        let Body::CallAnswer(answered) = answer(&outputs) else { panic!("{outputs:?}") };
        assert_eq!((answered.result.as_str(), &answered.served_by), ("\"x\"", &id("w")));
    }

    #[test]
    fn at_three_hops_a_call_goes_no_further() {
        let mut fixture = MasterWithPeer::new(0);
        let outputs = fixture.ask(call("far", MAX_HOPS));
        assert!(matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::NoService), "{outputs:?}");
        let mut hot = MasterWithPeer::new(0).hot();
        assert!(matches!(hot.ask(call("both", MAX_HOPS)).as_slice(), [Output::Start(_)]), "it serves");
    }

    #[test]
    fn an_overloaded_node_redirects_calls_only_to_a_clearly_less_loaded_peer() {
        let mut fixture = MasterWithPeer::new(100).hot();
        let outputs = fixture.ask(call("both", 1));
        let Body::Redirect(redirect) = answer(&outputs) else { panic!("{outputs:?}") };
        assert_eq!(
            (redirect.task.as_str(), redirect.target.to_string().as_str(), redirect.hops),
            ("CALL", "10.0.0.2:9101", 2)
        );
        let mut alike = MasterWithPeer::new(900).hot();
        assert!(matches!(alike.ask(call("both", 0)).as_slice(), [Output::Start(_)]), "a little better is not enough");
        let mut other = MasterWithPeer::new(100).hot();
        assert!(matches!(other.ask(call("system", 0)).as_slice(), [Output::Start(_)]), "the peer does not offer it");
    }

    #[test]
    fn a_bare_redirect_names_this_node_until_a_peer_is_better() {
        let ask = |fixture: &mut MasterWithPeer| match answer(&fixture.ask(Body::RedirectQuestion { hops: 0 })) {
            Body::Redirect(redirect) => (redirect.target.to_string(), redirect.hops),
            other => panic!("{other:?}"),
        };
        assert_eq!(ask(&mut MasterWithPeer::new(100)), ("10.0.0.1:9101".to_owned(), 0));
        assert_eq!(ask(&mut MasterWithPeer::new(100).hot()), ("10.0.0.2:9101".to_owned(), 1));
    }

    #[test]
    fn submit_is_redirected_only_for_clients_that_follow_and_after_five_seconds_of_saturation() {
        let submit = |follow| {
            let body = Submit { follow, ..Submit::new(name("nobody"), ServiceName::run(), Json::null()) };
            Body::from(body)
        };
        let mut fixture = MasterWithPeer::new(100);
        for _ in 0..3 {
            assert!(matches!(answer(&fixture.ask(submit(true))), Body::JobAnswer(_)), "it is not saturated yet");
        }
        fixture.node.handle(Input::Tick, fixture.now);
        assert!(fixture.node.load().load.saturated);
        while fixture.node.poll_output().is_some() {}
        let outputs = fixture.ask(Body::RedirectQuestion { hops: 0 });
        assert!(matches!(answer(&outputs), Body::Redirect(redirect) if redirect.hops == 1), "whatever the peer's CPU");
        fixture.now = at(5000);
        assert!(matches!(answer(&fixture.ask(submit(true))), Body::JobAnswer(_)), "not for five seconds yet");
        fixture.now = at(5002);
        assert!(matches!(answer(&fixture.ask(submit(false))), Body::JobAnswer(_)), "it does not follow");
        let outputs = fixture.ask(submit(true));
        assert!(matches!(answer(&outputs), Body::Redirect(redirect) if redirect.hops == 1), "{outputs:?}");
    }

    #[test]
    fn a_peers_refusal_is_passed_on_and_a_call_whose_link_breaks_is_lost() {
        let mut fixture = MasterWithPeer::new(0);
        let peer = fixture.peer;
        let asked = |outputs: Vec<Output>| match outputs.as_slice() {
            [Output::Send { message, .. }] => message.id.clone(),
            other => panic!("{other:?}"),
        };
        let id = asked(fixture.ask(call("far", 0)));
        let busy = Body::Error(Box::new(ErrorAnswer::new("CALL", ErrorCode::Busy, "full")));
        let outputs = fixture.receive(peer, Message { id, body: busy });
        assert!(matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::Busy && error.retry));
        asked(fixture.ask(call("far", 0)));
        fixture.node.handle(Input::LinkClosed { link: peer, reason: "cut".to_owned() }, fixture.now);
        let outputs: Vec<Output> = std::iter::from_fn(|| fixture.node.poll_output())
            .filter(|output| matches!(output, Output::Send { link: CLIENT, .. }))
            .collect();
        assert!(matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::Lost && !error.retry));
    }

    #[test]
    fn a_run_that_fails_here_is_an_error_of_the_service() {
        let mut fixture = MasterWithPeer::new(0);
        let outputs = fixture.ask(call("both", 0));
        let [Output::Start(run)] = outputs.as_slice() else { panic!("{outputs:?}") };
        let outcome = Outcome::Failed { detail: "no".to_owned(), result: None, retry: false, cause: Cause::Other };
        fixture.node.handle(Input::Finished { run: run.run, outcome }, fixture.now);
        let outputs: Vec<Output> = std::iter::from_fn(|| fixture.node.poll_output())
            .filter(|output| matches!(output, Output::Send { .. }))
            .collect();
        assert!(
            matches!(answer(&outputs), Body::Error(error) if error.code == ErrorCode::Failed && error.detail == "no")
        );
    }
}
